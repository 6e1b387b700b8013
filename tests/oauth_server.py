"""Runs a real OAuth server, oauthlib's, with an API that takes its tokens. It demands PKCE; codes
and refresh tokens work once."""

from __future__ import annotations

import threading
from base64 import b64encode
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace
from urllib.parse import parse_qsl, urlsplit

from oauthlib.oauth2 import RequestValidator, WebApplicationServer

CLIENT_ID, CLIENT_SECRET = "the-app", "secret-of-the-app"
CONSENT = (
    '<!doctype html><title>Tool</title><form method="post"><button name="allow" '
    'value="1">Allow</button><button>Deny</button></form>'
)


class OAuthServer(RequestValidator):
    """Has the state, as oauthlib asks for it. `handle` does no I/O."""

    def __init__(self, *redirect_uris, refreshes=True):
        self.url, self.redirect_uris, self.refreshes = (
            "https://login.example",
            list(redirect_uris),
            refreshes,
        )
        self.codes, self.access, self.refresh = {}, {}, {}
        self.secrets = [CLIENT_SECRET]  # and every verifier and token
        self.grants = []  # the type of each token request
        self.events = []  # the bodies that the API has taken
        self.headers = {}  # of the consent page
        self._endpoints = WebApplicationServer(self)

    def client(self, **more):
        """Returns a destination's `oauth2`."""
        return {
            "token_url": f"{self.url}/token",
            "authorization_url": f"{self.url}/authorize?access_type=offline",
            "client_id": CLIENT_ID,
            "client_secret": CLIENT_SECRET,
            "scopes": ["read", "write"],
            **more,
        }

    def revoke(self):
        self.access.clear()
        self.refresh.clear()

    def allow(self, url):
        """Consents as a user would, and returns the parameters with which the browser comes
        back."""
        return dict(
            parse_qsl(urlsplit(self.handle("POST", url, "allow=1", {})[0]["Location"]).query)
        )

    def handle(self, method, url, body, headers):
        """Returns headers, body and status. Any path but /authorize and /token is the API."""
        parts = urlsplit(url)
        uri = f"https://login.example{parts.path}?{parts.query}"
        if parts.path == "/token":
            form = dict(parse_qsl(body))
            self.grants.append(form["grant_type"])
            self.secrets += filter(None, [form.get("code_verifier")])
            return self._endpoints.create_token_response(uri, method, body, headers)
        if parts.path == "/authorize":
            scopes, asked = self._endpoints.validate_authorization_request(uri)
            if method == "GET":
                return {"Content-Type": "text/html", **self.headers}, CONSENT, 200
            if not body:
                return (
                    {
                        "Location": (
                            f"{asked['redirect_uri']}?error=access_denied&state={asked['state']}"
                        )
                    },
                    "",
                    302,
                )
            return self._endpoints.create_authorization_response(uri, scopes=scopes)
        if not self._endpoints.verify_request(
            uri, method, "", {"Authorization": headers.get("Authorization", "")}
        )[0]:
            return {}, "", 401
        self.events.append(body)
        return {}, "", 204

    def validate_client_id(self, client_id, request):
        request.client = SimpleNamespace(client_id=client_id)
        return client_id == CLIENT_ID

    def authenticate_client(self, request):
        request.client = SimpleNamespace(client_id=CLIENT_ID)
        return (request.client_id, request.client_secret) == (CLIENT_ID, CLIENT_SECRET) or (
            request.headers.get("Authorization")
            == "Basic " + b64encode(f"{CLIENT_ID}:{CLIENT_SECRET}".encode()).decode()
        )

    def validate_redirect_uri(self, client_id, redirect_uri, request):
        return redirect_uri in self.redirect_uris

    def validate_scopes(self, client_id, scopes, client, request):
        return bool(scopes)

    def validate_response_type(self, client_id, response_type, client, request):
        return response_type == "code"

    def validate_grant_type(self, client_id, grant_type, client, request):
        return True

    def is_pkce_required(self, client_id, request):
        return True

    def save_authorization_code(self, client_id, code, request):
        self.codes[code["code"]] = request

    def validate_code(self, client_id, code, client, request):
        request.scopes = code in self.codes and self.codes[code].scopes
        return code in self.codes

    def get_code_challenge(self, code, request):
        return self.codes[code].code_challenge

    def get_code_challenge_method(self, code, request):
        return self.codes[code].code_challenge_method

    def confirm_redirect_uri(self, client_id, code, redirect_uri, client, request):
        return redirect_uri == self.codes[code].redirect_uri

    def invalidate_authorization_code(self, client_id, code, request):
        del self.codes[code]

    def save_bearer_token(self, token, request):
        self.secrets += token["access_token"], token["refresh_token"]
        self.access[token["access_token"]] = request.scopes
        self.refresh.pop(request.refresh_token, None)
        if self.refreshes:
            self.refresh[token["refresh_token"]] = request.scopes
        else:
            del token["refresh_token"], token["expires_in"]

    def validate_refresh_token(self, refresh_token, client, request):
        return refresh_token in self.refresh

    def get_original_scopes(self, refresh_token, request):
        return self.refresh[refresh_token]

    def validate_bearer_token(self, token, scopes, request):
        return token in self.access


@contextmanager
def oauth_server(*redirect_uris, address=("127.0.0.1", 0)):
    """Serves an OAuthServer on loopback."""
    made = OAuthServer(*redirect_uris)

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            sent = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
            headers, body, status = made.handle(self.command, self.path, sent, dict(self.headers))
            self.send_response(status)
            for name, value in {**headers, "Content-Length": len(body or "")}.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write((body or "").encode())

        def do_GET(self):
            self.do_POST()

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(address, Handler) as server:
        made.url = f"http://{address[0]}:{server.server_port}"
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield made
        finally:
            server.shutdown()
