"""An admission webhook that rewrites the images of new pods, as those for registry caches do."""

import base64
import contextlib
import json
import ssl
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from cluster import CONTROL_PLANE, PLACE, run
from starts import apply


@contextlib.contextmanager
def rewriting(namespace: str, old: str, new: str) -> Iterator[None]:
    """Replaces the registry `old` by `new` in the pods of a namespace."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            request = review.pop("request")
            patch = [
                {"op": "replace", "path": f"/spec/containers/{index}/image", "value": it["image"].replace(old, new)}
                for index, it in enumerate(request["object"]["spec"]["containers"])
            ]
            change = {"patchType": "JSONPatch", "patch": base64.b64encode(json.dumps(patch).encode()).decode()}
            body = json.dumps(review | {"response": {"uid": request["uid"], "allowed": True} | change}).encode()
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    key, certificate = PLACE / "webhook.key", PLACE / "webhook.pem"
    run(
        *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"),
        *("-subj", "/CN=webhook", "-addext", f"subjectAltName=IP:{CONTROL_PLANE}", "-keyout", key, "-out", certificate),
    )
    server, tls = ThreadingHTTPServer((CONTROL_PLANE, 0), Handler), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    webhook = {
        "name": "rewrite.example.com",
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
        "clientConfig": {
            "url": f"https://{CONTROL_PLANE}:{server.server_port}/",
            "caBundle": base64.b64encode(certificate.read_bytes()).decode(),
        },
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
        "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}],
    }
    kind = {"apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration"}
    apply(kind | {"metadata": {"name": "rewrite"}, "webhooks": [webhook]})
    try:
        yield
    finally:
        run("kubectl", "delete", "mutatingwebhookconfiguration", "rewrite")
        server.shutdown()
