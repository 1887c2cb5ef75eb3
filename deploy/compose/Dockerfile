# tq with all its programs; the build context is the repository.
FROM python:3.11-slim
COPY . /usr/src/tq
RUN pip install --no-cache-dir --constraint /usr/src/tq/constraints.txt /usr/src/tq && rm -rf /usr/src/tq \
 && useradd --system --home-dir /var/lib/tq --create-home tq
USER tq
ENV TQ_DATA_DIR=/var/lib/tq
VOLUME /var/lib/tq
EXPOSE 6379 7379 8080 9090
# On SIGTERM, a broker transfers leadership and drains.
STOPSIGNAL SIGTERM
CMD ["tq-broker"]
