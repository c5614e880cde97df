# Three brokers, the console, ZooKeeper and Prometheus on one machine, for development.
#
#   docker compose -f deploy/compose.yaml up --build --wait
#   docker compose -f deploy/compose.yaml exec broker1 ringlog cluster status
#
#                        ringlog clients            Kafka clients
#   on this machine      127.0.0.1:6001 to 6003     127.0.0.1:9001 to 9003
#   in other containers  broker1:5555 and so on     broker1:9092 and so on
#
# The brokers have no authentication, so their ports are published only on loopback.
# The console is at http://127.0.0.1:8080.
name: ringlog

x-broker: &broker
  build: &build
    context: ..
    dockerfile: deploy/Dockerfile
  depends_on: [zookeeper]
  # Unlike on-failure, this also starts the container after a reboot.
  restart: unless-stopped
  # Longer than stop_timeout_ms, so that a broker can transfer leadership and close its logs.
  stop_grace_period: 30s
  environment:
    RINGLOG_ZOOKEEPER: zookeeper:2181
    RINGLOG_LISTEN: 0.0.0.0:5555
    RINGLOG_PEER_LISTEN: 0.0.0.0:5556
    RINGLOG_KAFKA_LISTEN: 0.0.0.0:9092
    RINGLOG_EXTERNAL_LISTEN: 0.0.0.0:6555
    RINGLOG_KAFKA_EXTERNAL_LISTEN: 0.0.0.0:9093
    RINGLOG_METRICS_LISTEN: 0.0.0.0:9555
    RINGLOG_METRICS_ALLOW_REMOTE: "true"
    # Serves clients without keys. Remove this line when you set RINGLOG_BROKER_KEY.
    RINGLOG_INSECURE: "true"

services:
  broker1:
    <<: *broker
    command: >-
      broker --id 1 --rack broker1 --advertise broker1:5555
      --external-advertise 127.0.0.1:6001 --kafka-external-advertise 127.0.0.1:9001
    ports: ["127.0.0.1:6001:6555", "127.0.0.1:9001:9093"]
    volumes: ["broker1:/var/lib/ringlog"]
  broker2:
    <<: *broker
    command: >-
      broker --id 2 --rack broker2 --advertise broker2:5555
      --external-advertise 127.0.0.1:6002 --kafka-external-advertise 127.0.0.1:9002
    ports: ["127.0.0.1:6002:6555", "127.0.0.1:9002:9093"]
    volumes: ["broker2:/var/lib/ringlog"]
  broker3:
    <<: *broker
    command: >-
      broker --id 3 --rack broker3 --advertise broker3:5555
      --external-advertise 127.0.0.1:6003 --kafka-external-advertise 127.0.0.1:9003
    ports: ["127.0.0.1:6003:6555", "127.0.0.1:9003:9093"]
    volumes: ["broker3:/var/lib/ringlog"]

  console:
    build: *build
    command: console --listen 0.0.0.0:8080 --insecure -b broker1:5555,broker2:5555,broker3:5555
    depends_on: [broker1, broker2, broker3]
    restart: unless-stopped
    # It has no login, so only this machine may reach it.
    ports: ["127.0.0.1:8080:8080"]
    # The image's own check is for a broker.
    healthcheck:
      test:
        - CMD
        - python
        - -c
        - import http.client as h; c = h.HTTPConnection('127.0.0.1:8080'); c.request('GET', '/static/console.css'); exit(c.getresponse().status != 200)

  zookeeper:
    image: zookeeper:3.8
    restart: unless-stopped
    environment:
      ZOO_ADMINSERVER_ENABLED: "false"
    volumes: ["zookeeper-data:/data", "zookeeper-log:/datalog"]

  prometheus:
    image: prom/prometheus:v2.42.0
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./alerts.yml:/etc/prometheus/alerts.yml:ro

volumes:
  broker1:
  broker2:
  broker3:
  zookeeper-data:
  zookeeper-log:
