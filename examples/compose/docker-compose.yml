services:
  app:
    build:
      context: ../..
      dockerfile: examples/Dockerfile
    deploy:
      mode: replicated  # podman-compose starts a single container without this
      replicas: 3
    environment:
      CRDTPUBSUB_BIND: tcp://*:7400-7431
      CRDTPUBSUB_SEEDS: dns://app:7400
      CRDTPUBSUB_SECRET: ${CRDTPUBSUB_SECRET:?crdtpubsub keygen prints one}
      CRDTPUBSUB_STATE_DIR: /var/lib/fleet
    volumes: ["state:/var/lib/fleet"]
    healthcheck:
      test:
        - CMD
        - python
        - -c
        - import urllib.request; urllib.request.urlopen('http://127.0.0.1:8080/live')
      interval: 10s
    stop_grace_period: 30s
volumes:
  state:
