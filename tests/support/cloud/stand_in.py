"""A stand-in cloud that records a real control plane's answers, and replays forged ones."""

import hashlib
import json
import re
import ssl

import httpx2
from cryptography import x509

DROPPED = object()
ESCAPE = "\x1b[8m"
ODD = (None, True, -1, 1 << 62, 1e999, "", "../../outside", "\U0001f697", [], [None], {})


class Embedded(dict):
    """A manifest's fields. While they are unchanged, it is sent as the original text."""

    text = None


class StandIn:
    """Answers every ``ControlClient``, without a socket."""

    def __init__(self, real, monkeypatch):
        self.real, self.answers = real, {}
        self.replay(None)
        client = httpx2.Client

        def connect(*, verify, **options):
            self.trusted.update(verify.get_ca_certs(binary_form=True))
            return client(**options | {"proxy": None}, transport=httpx2.MockTransport(self.answer))

        monkeypatch.setattr(httpx2, "Client", connect)
        monkeypatch.setattr(ssl.SSLContext, "load_default_certs", lambda *_: None)

    def replay(self, answers):
        """Serve these answers by route from now on. With None, ask the real cloud and record."""
        self._replayed, self.bodies, self.manifests, self.trusted = answers, [], set(), set()
        if answers is None:
            self.answers = {}

    def answer(self, request):
        # A cloud that renames a release also answers under the new name.
        route = f"{request.method} {re.sub('releases/[^/]+', 'releases/*', request.url.path)}"
        if request.read() and "json" in request.headers.get("Content-Type", ""):
            self.bodies.append(json.loads(request.content))
        if self._replayed is None:
            self.answers[route] = self._record(request)
        answers = self.answers if self._replayed is None else self._replayed
        answer = answers.get(route, {"code": "path_unknown", "detail": route})
        if isinstance(answer, dict) and isinstance(fields := answer.get("manifest"), Embedded):
            answer = answer | {"manifest": fields.text or json.dumps(fields)}
            self.manifests.add(answer["manifest"].encode())
        content = answer if isinstance(answer, bytes) else json.dumps(answer).encode()
        return httpx2.Response(200 if route in answers else 404, stream=httpx2.ByteStream(content))

    def _record(self, request):
        kind = {"Content-Type": "application/json"}
        real = self.real.request(
            request.method, request.url.path, content=request.content, headers=kind
        )
        assert real.is_success, real.text
        if not real.content or "json" not in real.headers["Content-Type"]:
            return real.content
        if text := (answer := real.json()).get("manifest"):
            answer["manifest"] = Embedded(json.loads(text))
            answer["manifest"].text = text
        return answer


def forgeries(answers, random, certificates):
    """Yield a description and forged answers, at least once for every field at any depth.

    ``certificates`` are well-formed ones that a cloud could send in place of the right ones.
    """
    fields = dict(_fields(answers))
    for path, value in fields.items():
        others = [DROPPED, random.choice(ODD), *_plausible(value, certificates)]
        # Most fields are details of a release's description, or arrive after the signature.
        is_detail = len(path) > 2 and path[1] not in ("manifest", "facts")
        if path[0].endswith(("signature", "promote")) or (is_detail and type(value) is not bool):
            others = [random.choice(others)]
        for other in others:
            yield f"{path} {_described(other)}", _with(answers, path, other)
    yield from _consistent(answers, fields)


def _consistent(answers, fields):
    """Change each value of a manifest wherever it occurs, except in a proof, which is signed."""
    for path, value in fields.items():
        is_term = path[:-1] == ("GET /api/v1/releases/*", "manifest")
        if not (is_term and value and isinstance(value, str | int)):
            continue
        for other in _plausible(value, ()):
            forged = answers
            for place, found in fields.items():
                if place[0].endswith("proof"):
                    continue
                if type(found) is type(value) and found == value:
                    forged = _with(forged, place, other)
                elif place[1:] == ("name",):
                    forged = _with(forged, place, found.replace(str(value), str(other)))
            yield f"{path} = {other!r} everywhere", forged


def _described(value):
    if isinstance(value, str) and value.startswith("-----BEGIN"):
        chain = x509.load_pem_x509_certificates(value.encode())
        return f"= certificates of {[each.subject.rfc4514_string() for each in chain]}"
    return "dropped" if value is DROPPED else f"= {value!r:.80}"


def _plausible(value, certificates):
    """Return values that look like the true one, and so pass a check of its type."""
    match value:
        case bool():
            return [not value]
        case int() | float():
            return [2 * value + 1]
        case bytes():
            return [value + b"x"]
        case Embedded():
            return [Embedded(value, unheard_of=1)]
        case "vehicle":
            return ["edge"]
        case str() if value.startswith("-----BEGIN"):
            return [text for pem in certificates for text in (pem, value + pem, pem + value)]
        case str() if value.startswith("htc."):
            return [f"{value}.{'c' * 64}", value[:-64] + "c" * 64, value.replace(".", ".$(id)", 1)]
        case str() if value.startswith("["):  # A sealed fact can be erased.
            return [hashlib.sha256(value.encode()).hexdigest(), value.replace('"', '"0', 1)]
        case str():
            return ["ab"[value.startswith("a")] + value[1:], ESCAPE + value]
    return []


def _fields(value, path=()):
    if path:
        yield path, value
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            yield from _fields(value[key], (*path, key))


def _with(value, path, other):
    """Return a copy in which one field is replaced or dropped."""
    copy = type(value)(value)
    if path[1:]:
        copy[path[0]] = _with(value[path[0]], path[1:], other)
    elif other is DROPPED:
        del copy[path[0]]
    else:
        copy[path[0]] = other
    return copy
