"""What `manage.py` finds if `crdtpubsub.django` is in `INSTALLED_APPS`."""
