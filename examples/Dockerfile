# In the root of a clone: docker build -f examples/Dockerfile -t fleet .
FROM python:3.15-slim
RUN apt-get update && apt-get install -y --no-install-recommends tini && rm -rf /var/lib/apt/lists
COPY pyproject.toml LICENSE pytest_crdtpubsub.py /src/
COPY crdtpubsub /src/crdtpubsub
RUN pip install --no-cache-dir '/src[nats,redis]'
COPY examples/app.py /app.py
# For a state directory. Docker gives a new volume the owner of its mount point.
RUN install -d -o 10001 /var/lib/fleet
USER 10001
# An init process: as process 1, Python would ignore SIGTERM until the program has set a handler.
# With -s, tini also works below another init process, as with Compose's `init: true`.
ENTRYPOINT ["tini", "-s", "--"]
# The exec form: a shell would not pass SIGTERM on to Python.
CMD ["python", "/app.py"]
