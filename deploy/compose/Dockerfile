# tq with all its programs; the build context is the repository, filtered by its .dockerignore.
FROM python:3.14-slim
COPY . /usr/src/tq
RUN pip install --no-cache-dir --constraint /usr/src/tq/constraints.txt '/usr/src/tq[rustq,stackduck]' \
 && rm -rf /usr/src/tq \
 && groupadd --system --gid 999 tq \
 && useradd --system --uid 999 --gid 999 --home-dir /var/lib/tq --create-home tq
# Numeric, so that Kubernetes can verify runAsNonRoot.
USER 999:999
ENV TQ_DATA_DIR=/var/lib/tq
VOLUME /var/lib/tq
EXPOSE 6379 7379 8080 9090
# On SIGTERM, a broker transfers leadership and drains.
STOPSIGNAL SIGTERM
# A published port is not loopback, so serve private networks, unless TQ_HOST or a configuration file decides.
CMD ["sh", "-c", "test -n \"$TQ_CONFIG\" || export TQ_HOST=${TQ_HOST:-0.0.0.0}; exec \"$0\" \"$@\"", "tq-broker"]
