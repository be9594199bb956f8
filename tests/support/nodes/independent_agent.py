"""A vehicle that follows docs/reference/protocol.md and its subpages, and imports nothing of ours.

It is as plain as possible, and slow. Whatever it refuses raises ``ValueError``.
"""

from __future__ import annotations

import hashlib
import io
import math
import struct
from datetime import datetime
from itertools import accumulate

import msgpack
import zstandard
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

NODE_STATE, BEGIN, CHUNK, MISSING, VERDICT, FLUSHED, SYNC = range(1, 8)
UPDATE, MODEL_CONTENT = 16, 18
ECDSA = ec.ECDSA(hashes.SHA256())
TIER, CHUNK_BYTES, WINDOW = "t0", 4096, 1
NO_GRID = -128
MULTIPLIERS = struct.unpack("<256Q", hashlib.shake_128(b"hetertrain").digest(2048))


def require(condition: object, what: str) -> None:
    if not condition:
        raise ValueError(what)


def blake(data: bytes, bits: int) -> bytes:
    return hashlib.blake2b(data, digest_size=bits // 8).digest()


def write_frame(number: int, header: dict, payload: bytes = b"") -> bytes:
    packed = msgpack.packb(header)
    start, rest = (
        b"HT" + struct.pack("<BBII", 1, number, len(packed), len(payload)),
        packed + payload,
    )
    return start + blake(start + bytes(8) + rest, 64) + rest


def read_frame(frame: bytes) -> tuple[int, dict, bytes]:
    require(len(frame) >= 20 and frame[:3] == b"HT\x01", "start")
    number, header_bytes, payload_bytes = struct.unpack_from("<BII", frame, 3)
    require(len(frame) == 20 + header_bytes + payload_bytes, "length")
    require(blake(frame[:12] + bytes(8) + frame[20:], 64) == frame[12:20], "digest")
    end = 20 + header_bytes
    return number, msgpack.unpackb(frame[20:end], strict_map_key=False), frame[end:]


def signed_bytes(message: str, place: str, header: dict) -> bytes:
    bare = header | {"signature": b"", "certificate": b""}
    return f"hetertrain {message} {place}\n".encode() + msgpack.packb(bare)


def verify(header: dict, data: bytes, signer: str, authority: x509.Certificate, now: datetime):
    certificate = x509.load_der_x509_certificate(header["certificate"])
    try:
        certificate.verify_directly_issued_by(authority)
        certificate.public_key().verify(header["signature"], data, ECDSA)
    except InvalidSignature as error:
        raise ValueError("signature") from error
    require(certificate.not_valid_before_utc <= now <= certificate.not_valid_after_utc, "dates")
    name = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[0]
    require(name.value == signer, "signer")
    purposes = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    require(x509.ExtendedKeyUsageOID.CLIENT_AUTH in purposes, "purpose")
    units = certificate.subject.get_attributes_for_oid(x509.NameOID.ORGANIZATIONAL_UNIT_NAME)
    require(not units or signer not in ("control", "aggregator"), "role")


def layout_digest(tensors: list) -> str:
    lines = []
    for name, shape, role, _start, tied_to, _dtype in tensors:
        sizes = ", ".join(map(str, shape)) + "," * (len(shape) == 1)
        lines.append(f"{name} ({sizes}) {role} {tied_to}")
    return blake("\n".join(lines).encode(), 64).hex()


def floats(values: list[float]) -> bytes:
    return struct.pack(f"<{len(values)}f", *values)


def model_digest(run_id: str, vector: list[float], integers: list[int]) -> str:
    counters = struct.pack(f"<{len(integers)}q", *integers)
    return blake(run_id.encode() + floats(vector) + counters, 128).hex()


def plan_digest(plan: dict) -> str:
    words = [plan["description"], *(f"{c['request']}:{c['blob']}" for c in plan["candidates"])]
    return blake(" ".join(words).encode(), 32).hex()


def unpack_file(packed: bytes, base: bytes) -> bytes:
    source, plain = io.BytesIO(zstandard.ZstdDecompressor().stream_reader(packed).read()), []
    while block := source.read(4 << 20):
        plane = len(block) // 4
        plain += [block[i % 4 * plane + i // 4] for i in range(4 * plane)] + [*block[4 * plane :]]
    return bytes(byte ^ (base[i] if i < len(base) else 0) for i, byte in enumerate(plain))


def f32(value: float) -> float:
    return struct.unpack("<f", struct.pack("<f", value))[0]


class Reader:
    def __init__(self, data: bytes) -> None:
        self.data, self.at = data, 0

    @property
    def left(self) -> int:
        return len(self.data) - self.at

    def take(self, count: int) -> bytes:
        require(count <= self.left, "missing bytes")
        self.at += count
        return self.data[self.at - count : self.at]

    def number(self) -> int:
        value = 0
        for position in range(5):
            byte = self.take(1)[0]
            value |= (byte & 127) << 7 * position
            if byte < 128:
                require(byte or not position, "a number is not in its shortest form")
                return value
        raise ValueError("a number is too long")

    def bits(self, count: int) -> list[int]:
        data = self.take((count + 7) // 8)
        return [data[i // 8] >> i % 8 & 1 for i in range(count)]

    def places(self, size: int) -> list[int]:
        count = self.number()
        if not count:
            return []
        code, lows = Reader(self.take(self.number())), []
        for group, b in enumerate(code.take((count + 1023) // 1024)):
            n = min(1024, count - 1024 * group)
            planes = [code.bits(n) for _ in range(b)]
            lows += [(b, sum(plane[i] << p for p, plane in enumerate(planes))) for i in range(n)]
        *runs, _padding = "".join(map(str, code.bits(8 * code.left))).split("1")
        found = [-1]
        for zeros, (b, low) in zip(runs, lows, strict=True):
            found.append(found[-1] + 1 + (len(zeros) << b | low))
        require(found[-1] < size, "an index is outside its block")
        return found[1:]

    def magnitudes(self, m: int) -> list[int]:
        if m <= 64:
            w = self.number() if m else 0
            bits = self.bits(m * w)
            return [1 + sum(bits[i * w + p] << p for p in range(w)) for i in range(m)]
        found, above = [1] * m, self.places(m)
        lowest = self.bits(len(above))
        for place, low, half in zip(above, lowest, self.magnitudes(len(above)), strict=True):
            found[place] = half << 1 | low
        return found

    def block(self, n: int) -> dict[int, int]:
        """Return the levels that a block has, by index."""
        width, base = self.take(1)[0], []
        require(width in (0, 4, 8), "width")
        if width:
            data = zstandard.decompress(self.take(self.number()))
            require(len(data) == (n * width + 7) // 8, "the size of a base")
            halves = [(byte >> 4) - 8 for byte in data] + [(byte & 15) - 8 for byte in data]
            base = halves[:n] if width == 4 else struct.unpack(f"{n}b", data)
        levels, places = dict(enumerate(base)), self.places(n)
        signs = self.bits(len(places))
        for place, sign, magnitude in zip(places, signs, self.magnitudes(len(places)), strict=True):
            levels[place] = (-1) ** sign * (magnitude + {0: 0, 4: 7, 8: 127}[width])
            require(abs(levels[place]) <= 32767, "a level is too large")
        return levels

    def array(self, count: int, kind: str) -> tuple:
        return struct.unpack(f"<{count}{kind}", self.take(count * struct.calcsize(kind)))

    def scales(self, size: int) -> tuple[list[tuple[float, int]], dict[int, float]]:
        """Return each value's factor and grid, and the literals by index."""
        t, count, z = self.array(3, "I")
        ends, factors, grids = (self.array(t, kind) for kind in "Ifb")
        require(0 < t <= 65536 and max(ends) == size, "tensors")
        scales = []
        for end, factor, grid in zip(ends, factors, grids, strict=True):
            require(end > len(scales), "tensors")
            require(0 < factor < math.inf, "factor")
            require(abs(grid) <= 100 or grid == NO_GRID, "grid")
            scales += [(factor, grid)] * (end - len(scales))
        literals = [struct.unpack("<f", bytes(2) + self.take(2))[0] for _ in range(count)]
        gaps = Reader(zstandard.decompress(self.take(z)) if z else b"")
        require(gaps.left == 4 * count and bool(z) == bool(count), "literals")
        places = [end - 1 for end in accumulate(gap + 1 for gap in gaps.array(count, "I"))]
        require(all(place < size for place in places), "literals")
        return scales, dict(zip(places, literals, strict=True))


def decode(payload: bytes, size: int) -> dict[int, float]:
    """Return the values that a payload adds, by index."""
    reader, values = Reader(payload), {}
    version, form, zero, found, step, shift = struct.unpack("<BBHIff", reader.take(16))
    require((zero, found) == (0, size) and (version, form) in ((1, 0), (1, 1), (3, 1)), "header")
    require(abs(shift) <= step < 1e38, "step")
    scales, literals = reader.scales(size) if version == 3 else ([], {})
    if form == 0:
        values = dict(enumerate(struct.unpack(f"<{size}f", reader.take(4 * size))))
    elif reader.left or scales:
        for start in range(0, size, 1 << 20):
            for index, k in reader.block(min(1 << 20, size - start)).items():
                value = f32(f32(abs(k) * step) + shift)
                values[start + index] = value if k > 0 else -value if k else 0.0
    if scales:
        values = {i: f32(value * scales[i][0]) for i, value in values.items()} | literals
    require(not reader.left, "surplus bytes")
    require(all(map(math.isfinite, values.values())), "not finite")
    return values


def add(vector: list[float], payload: bytes) -> list[float]:
    values = decode(payload, len(vector))
    result = [f32(x + values[i]) if i in values else x for i, x in enumerate(vector)]
    if payload[0] == 3:
        for i, (_, grid) in enumerate(Reader(payload[16:]).scales(len(vector))[0]):
            if grid != NO_GRID:
                c = 3 * 2.0 ** (22 + grid)
                result[i] = f32(f32(result[i] + c) - c)
    return result


def checksum(segment: list[float]) -> int:
    bits = struct.unpack("<256I", floats(segment))
    return sum(b * m for b, m in zip(bits, MULTIPLIERS, strict=True)) % 2**64 >> 32


def rebuild(held: list[float], fetch) -> list[float]:
    """Return one segment of the model on offer; ``fetch`` returns the bytes of a stage."""
    own, lows = held + [0.0] * (256 - len(held)), [0] * 256
    grid, wanted = struct.unpack("<bI", fetch(0))
    if checksum(own) == wanted:
        return held
    for p in range(1, 21) if grid != NO_GRID else ():
        lows = [r | bit << p - 1 for r, bit in zip(lows, Reader(fetch(p)).bits(256), strict=True)]
        starts = [round(x / 2.0**grid) - 2 ** (p - 1) for x in own]
        guess = [(a + (r - a) % 2**p) * 2.0**grid for a, r in zip(starts, lows, strict=True)]
        if checksum(guess) == wanted:
            return guess[: len(held)]
    return list(Reader(fetch(21)).array(len(held), "f"))


class Agent:
    """The shortest agent. Its owner carries ``outbox`` to the broker, and calls ``beat``."""

    def __init__(self, node: str, job: str, layout: str, now: datetime) -> None:
        self.node, self.job, self.layout, self.now = node, job, layout, now
        self.key = ec.generate_private_key(ec.SECP256R1())
        self.inbox, self.place = f"ht/1/node/{node}/in", f"{job} cloud"
        self.topics = (self.inbox, f"ht/1/{job}/cloud/down/{TIER}", f"ht/1/{job}/cloud/sync")
        self.outbox: list[tuple[str, bytes]] = []
        self.vector: list[float] = []
        self.head: dict = {}
        self.num_differences = 0
        self.verdicts: list[str] = []
        self.seq, self.content = int(now.timestamp() // 3600) << 33, b""
        self.transfers: dict[str, tuple[dict, dict[int, bytes]]] = {}

    def enrol(self, http, claim: str) -> None:
        pem = http.get("/api/v1/authority").json()["certificate"]
        self.authority = x509.load_pem_x509_certificate(pem.encode())
        require(self.authority.fingerprint(hashes.SHA256()).hex() == claim.split(".")[3], "CA")
        name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, self.node)])
        request = x509.CertificateSigningRequestBuilder(name).sign(self.key, hashes.SHA256())
        pem = request.public_bytes(serialization.Encoding.PEM).decode()
        body = {"claim": ".".join(claim.split(".")[:4]), "request": pem}
        answer = http.post("/api/v1/enrolments", json=body).json()
        certificate = x509.load_pem_x509_certificate(answer["certificate"].encode())
        self.certificate = certificate.public_bytes(serialization.Encoding.DER)

    def beat(self) -> None:
        state = {"node": self.node, "job": self.job, "cell": "cloud", "tier": TIER}
        state |= {"role": "vehicle", "is_online": True}
        if self.head:
            state |= {name: self.head[name] for name in ("model", "version")}
            state["run_id"] = self.head["config"]["run_id"]
        topic = f"ht/1/node/{self.node}/state/{self.job}/cloud"
        self.outbox.append((topic, write_frame(NODE_STATE, state)))

    def send_update(self, delta: list[float], examples: int) -> None:
        self.seq += 1
        header = {"node": self.node, "seq": self.seq, "run_id": self.head["config"]["run_id"]}
        header |= {"base_version": self.head["version"], "examples": examples, "steps": 1}
        header |= {"layout": self.layout, "integers": self.head["integers"]}
        payload = struct.pack("<BBHIff", 1, 0, 0, len(delta), 0, 0) + floats(delta)
        self.content = write_frame(UPDATE, header, payload)
        self.announce()
        self._send_chunks(range(-(-len(self.content) // CHUNK_BYTES)))

    def announce(self) -> None:
        begin = {"node": self.node, "seq": self.seq, "size_bytes": len(self.content)}
        begin |= {"chunk_bytes": CHUNK_BYTES, "digest": blake(self.content, 128).hex()}
        begin["relays"] = False
        signature = self.key.sign(signed_bytes("Begin", self.place, begin), ECDSA)
        self._up(BEGIN, begin | {"signature": signature, "certificate": self.certificate})

    def receive(self, topic: str, frame: bytes) -> None:
        number, header, payload = read_frame(frame)
        if number == BEGIN and header != self.transfers.get(topic, (None,))[0]:
            self.transfers[topic] = header, {}
        elif number == CHUNK:
            self._take_chunk(header, payload)
        elif number == MISSING and header["seq"] == self.seq:
            bits = Reader(payload).bits(8 * len(payload))
            self._send_chunks([header["first"] + i for i, bit in enumerate(bits) if bit])
        elif number == VERDICT and header["seq"] == self.seq and self.content:
            self.content = b""
            self.verdicts.append(header["outcome"])
        elif number == SYNC:
            self._verify("Sync", header)
            self._up(FLUSHED, {"node": self.node, "sync": header["sync"]})

    def _up(self, number: int, header: dict, payload: bytes = b"") -> None:
        topic = f"ht/1/{self.job}/cloud/up/{TIER}/{self.node}"
        self.outbox.append((topic, write_frame(number, header, payload)))

    def _send_chunks(self, indices) -> None:
        for index in indices:
            part = self.content[index * CHUNK_BYTES : (index + 1) * CHUNK_BYTES]
            self._up(CHUNK, {"node": self.node, "seq": self.seq, "index": index}, part)

    def _verify(self, message: str, header: dict) -> None:
        data = signed_bytes(message, self.place, header)
        verify(header, data, "aggregator", self.authority, self.now)

    def _take_chunk(self, header: dict, payload: bytes) -> None:
        for topic, (begin, chunks) in list(self.transfers.items()):
            if begin["seq"] != header["seq"]:
                continue
            chunks[header["index"]] = payload
            count = -(-begin["size_bytes"] // begin["chunk_bytes"])
            if len(chunks) == count:
                del self.transfers[topic]
                content = b"".join(chunks[index] for index in range(count))
                require(blake(content, 128).hex() == begin["digest"], "content")
                self._take_model(content)
                if topic == self.inbox:
                    self.beat()
            elif topic == self.inbox and len(chunks) % WINDOW == 0:
                bitmap = sum(1 << index for index in range(count) if index not in chunks)
                asked = bitmap.to_bytes((count + 7) // 8, "little")
                self._up(MISSING, {"seq": begin["seq"], "first": 0}, asked)

    def _take_model(self, content: bytes) -> None:
        number, head, payload = read_frame(content)
        require(number == MODEL_CONTENT and head["config"]["layout"] == self.layout, "layout")
        self._verify("ModelContent", head)
        if not head["base"]:
            values = decode(payload, head["size"])
            vector = [values.get(index, 0.0) for index in range(head["size"])]
        elif head["base"] == self.head.get("model"):
            vector = add(self.vector, payload)
            self.num_differences += 1
        else:
            return
        digest = model_digest(head["config"]["run_id"], vector, head["integers"])
        require(digest == head["model"], "model digest")
        self.vector, self.head = vector, head
