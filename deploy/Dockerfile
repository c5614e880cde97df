# Build from the root of the repository:  docker build -f deploy/Dockerfile -t ringlog .
# The slim image has no C compiler.
FROM python:3.14 AS build
COPY . /source
RUN python -m venv /opt/ringlog && /opt/ringlog/bin/pip install --no-cache-dir "/source[console,s3,schemas]"

FROM python:3.14-slim
COPY --from=build /opt/ringlog /opt/ringlog
# The base image has no bytecode, and our user cannot write any, so each health check would compile its imports.
RUN python -c "import compileall, sysconfig; compileall.compile_dir(sysconfig.get_path('stdlib'), quiet=1)"
# Group 0 may write too, because OpenShift runs an image as an arbitrary uid in that group.
RUN useradd --uid 10001 --no-create-home ringlog && install -d -o ringlog -g 0 -m 0775 /var/lib/ringlog
USER 10001
# The listeners are on loopback, and Kafka's is off until RINGLOG_KAFKA_LISTEN is set.
# The broker prints the command that opens it to the host.
# compose.yaml shows how to open the listeners to other containers, and how to run the console.
ENV PATH=/opt/ringlog/bin:$PATH \
    RINGLOG_DATA_DIR=/var/lib/ringlog \
    RINGLOG_IN_CONTAINER=true \
    RINGLOG_LOG_FORMAT=json \
    RINGLOG_METRICS_LISTEN=127.0.0.1:9555
VOLUME /var/lib/ringlog
# Clients, other brokers, the console, Kafka clients and metrics.
EXPOSE 5555 5556 8080 9092 9555
HEALTHCHECK --interval=10s --timeout=8s --start-period=60s \
    CMD ["python", "-c", "import http.client as h; c = h.HTTPConnection('127.0.0.1:9555'); c.request('GET', '/readyz'); exit(c.getresponse().status != 200)"]
ENTRYPOINT ["ringlog"]
CMD ["broker"]
