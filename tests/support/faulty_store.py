"""A loopback S3 endpoint for small objects, with the faults that a real server cannot be asked to have."""

import threading
import time
from collections import Counter
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

from obstore.store import S3Store


class FaultyStore(ThreadingHTTPServer):
    """refusals: the status for each method that is refused.

    gate: called before each reply, so that it can hold the request up.
    bytes_per_reply: a longer body breaks off after this many bytes.
    has_write_limit: a second write to a name gets a 429, as it does from GCS within a second.
    has_bucket: if false, a read gets S3's reply for a bucket that does not exist.
    """

    daemon_threads, request_queue_size = True, 64

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.objects, self.written_at, self.requests, self.refusals = {}, {}, Counter(), {}
        self.gate, self.bytes_per_reply, self.has_write_limit = lambda method: None, None, False
        self.has_bucket = True
        self.endpoint = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    @property
    def client_env(self):
        """The environment variables that direct `s3://bucket` to it."""
        names = ("AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3")
        keys = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret", "AWS_REGION": "us-east-1"}
        return {
            **dict.fromkeys(names, self.endpoint),
            **keys,
            "AWS_ALLOW_HTTP": "true",
            "NO_PROXY": "127.0.0.1",
        }

    def open(self, prefix="tq"):
        keys = {"access_key_id": "id", "secret_access_key": "secret", "region": "us-east-1"}
        options = {"client_options": {"allow_http": True}, "retry_config": {"max_retries": 0}}
        return S3Store("bucket", prefix=prefix, endpoint=self.endpoint, **keys, **options)

    def handle_error(self, request, client_address):
        """A client that has given up is no error."""

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    def do_PUT(self):
        server, body = self.server, self.rfile.read(int(self.headers["Content-Length"]))
        if status := self._refusal() or (server.has_write_limit and self.path in server.objects and 429):
            return self._reply(status)
        server.objects[self.path], server.written_at[self.path] = body, time.time()
        return self._reply(200)

    def do_GET(self):
        if not self.server.has_bucket:
            return self._reply(404, b"<Error><Code>NoSuchBucket</Code></Error>")
        if "list-type" in (query := dict(parse_qsl(urlsplit(self.path).query))):
            return self._reply(status) if (status := self._refusal()) else self._list(query)
        if status := self._refusal() or (self.path not in self.server.objects and 404):
            return self._reply(status)
        data = self.server.objects[self.path]
        headers = {"Last-Modified": formatdate(self.server.written_at[self.path], usegmt=True)}
        if (wanted := self.headers["Range"]) is None:
            return self._reply(200, data, headers)
        start = int(wanted.removeprefix("bytes=").partition("-")[0])
        headers["Content-Range"] = f"bytes {start}-{len(data) - 1}/{len(data)}"
        return self._reply(206, data[start:], headers)

    def do_HEAD(self):
        self.do_GET()

    def _list(self, query):
        """Answer ListObjectsV2 in one page."""
        prefix, delimiter, items = query.get("prefix", ""), query.get("delimiter"), set()
        for path, data in list(self.server.objects.items()):
            if not (key := path.removeprefix("/bucket/")).startswith(prefix):
                continue
            if delimiter and (end := key.find(delimiter, len(prefix))) >= 0:
                items.add(f"<CommonPrefixes><Prefix>{key[: end + 1]}</Prefix></CommonPrefixes>")
            else:
                facts = f"<Size>{len(data)}</Size><LastModified>2030-01-01T00:00:00Z</LastModified>"
                items.add(f"<Contents><Key>{key}</Key>{facts}</Contents>")
        return self._reply(200, f"<ListBucketResult>{''.join(sorted(items))}</ListBucketResult>".encode())

    def log_message(self, *_):
        pass

    def _refusal(self):
        self.server.requests[self.command] += 1
        self.server.gate(self.command)
        return self.server.refusals.get(self.command)

    def _reply(self, status, body=b"", headers=None):
        self.send_response(status)
        for name, value in {"Content-Length": len(body), "ETag": '"1"', **(headers or {})}.items():
            self.send_header(name, str(value))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body[: self.server.bytes_per_reply])
