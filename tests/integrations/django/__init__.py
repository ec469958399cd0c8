"""`crdtpubsub.django`: a channel layer for Django Channels, and the user of a web socket."""
