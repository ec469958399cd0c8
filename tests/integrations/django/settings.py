"""The settings of the Django project in these tests."""

import os

SECRET_KEY = "only for these tests, and 50 characters long: 123456"
ALLOWED_HOSTS = ["127.0.0.1"]
INSTALLED_APPS = [
    "channels",
    "crdtpubsub.django",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
ROOT_URLCONF = "tests.integrations.django.server"
ASGI_APPLICATION = "tests.integrations.django.server.application"
CHANNEL_LAYERS = {
    "default": {"BACKEND": "crdtpubsub.django." + os.environ.get("TEST_LAYER", "ChannelLayer")}
}
USE_TZ = True
