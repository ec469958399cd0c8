"""The programs of the guide to streams."""

SETTINGS = 'SECRET_KEY, ROOT_URLCONF, ALLOWED_HOSTS = "test", "urls", ["*"]'
PROJECT = f"""
from celery import Celery
import tasks
{SETTINGS}
app = Celery(broker="filesystem://")
app.conf.worker_enable_remote_control = False
app.conf.broker_transport_options = dict(data_folder_in="queue", data_folder_out="queue")
"""
PAGE = """<!doctype html>
<script>var logged = []; console.log = console.error = (value) => logged.push(value)</script>
<script type="module">{}</script>
"""
