"""Arguments and environment variables are read as documented, and mistakes are named."""
