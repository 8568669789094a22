"""An S3 server on loopback that serves a directory, and can archive objects or refuse to overwrite them."""

import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote

ADDRESS = "s3://bucket"


class Bucket(ThreadingHTTPServer):
    def __init__(self, folder):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.folder = folder
        self.archived = set()
        self.overwrites_archived = False
        """Whether an archived object can be overwritten, as in S3. Azure only deletes it."""
        self.permits_deletes = True
        self.lock_status = 0
        """The status with which overwrites and deletes are refused; 0 allows them."""
        self.loses_responses = False
        """Whether the connection is closed after an upload, in place of the response."""
        self.reads = set()
        """The path and the requested range of each read."""
        self.mutex = threading.Lock()

    @contextmanager
    def serving(self):
        threading.Thread(target=self.serve_forever, args=(0.01,)).start()
        try:
            yield self
        finally:
            self.shutdown()
            self.server_close()

    def names(self):
        return {str(path.relative_to(self.folder)) for path in self.folder.rglob("*") if path.is_file()}

    def read(self, name):
        if name in self.archived:
            return 403, _error("InvalidObjectState")
        return (200, path.read_bytes()) if (path := self.folder / name).is_file() else (404, _error("NoSuchKey"))

    def change(self, method, name, body):
        path = self.folder / name
        if self.lock_status and path.exists():
            return self.lock_status, _error("RetentionPolicyNotMet")
        if method == "DELETE" and not self.permits_deletes:
            return 403, _error("AccessDenied")
        if method == "PUT" and name in self.archived and not self.overwrites_archived:
            return 409, _error("BlobArchived")
        self.archived.discard(name)
        if method == "DELETE":
            path.unlink(missing_ok=True)
            return 204, b""
        path.parent.mkdir(parents=True, exist_ok=True)
        # Tests read the folder from another thread, and must never see half of an object.
        upload = self.folder.with_suffix(".upload")
        upload.write_bytes(body)
        upload.replace(path)
        return 200, b""

    def list(self, query):
        if "delimiter" in query:
            rows = [
                f"<CommonPrefixes><Prefix>{each.name}/</Prefix></CommonPrefixes>" for each in self.folder.iterdir()
            ]
        else:
            rows = [
                f"<Contents><Key>{name}</Key><Size>{(self.folder / name).stat().st_size}</Size>"
                "<LastModified>2030-01-01T00:00:00Z</LastModified></Contents>"
                for name in sorted(self.names())
                if name.startswith(query.get("prefix", "")) and name > query.get("start-after", "")
            ]
        return 200, f"<ListBucketResult>{''.join(rows)}</ListBucketResult>".encode()


def _error(code):
    return f"<Error><Code>{code}</Code></Error>".encode()


class _Handler(BaseHTTPRequestHandler):
    wbufsize = -1

    def do_GET(self):
        bucket, query = self.server, dict(parse_qsl(self.path.partition("?")[2]))
        with bucket.mutex:
            bucket.reads.add((self.path, self.headers["Range"]))
            self._respond(*(bucket.read(self._name) if self._name else bucket.list(query)))

    def do_PUT(self):
        bucket, body = self.server, self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with bucket.mutex:
            status, response = bucket.change(self.command, self._name, body)
        if not (status == 200 and bucket.loses_responses):
            self._respond(status, response)

    def do_DELETE(self):
        self.do_PUT()

    @property
    def _name(self):
        return unquote(self.path.partition("?")[0]).removeprefix("/bucket").lstrip("/")

    def _respond(self, status, body):
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", '"1"')
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_arguments):
        pass
