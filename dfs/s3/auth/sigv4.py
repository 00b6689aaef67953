"""AWS Signature Version 4, in the Authorization header, a presigned URL or a form. Does no IO.

`parse` checks everything that needs no secret, and `verify` then checks the signature itself.

A client signs the *canonical request*: the method, path, query, chosen headers and payload hash in
a normalized form. Text from the request is encoded with `WIRE`, which restores its original bytes.
"""

import datetime as dt
import hashlib
import hmac
import re
from collections.abc import Mapping
from dataclasses import dataclass
from email.utils import parsedate_to_datetime
from urllib.parse import quote, unquote

from dfs.s3.auth.request import WIRE, RequestHead
from dfs.s3.errors import S3Error

ALGORITHM = "AWS4-HMAC-SHA256"
UNSIGNED_PAYLOAD = "UNSIGNED-PAYLOAD"
MAX_SKEW = 15 * 60  # seconds between the clocks of the client and the gateway
MAX_EXPIRES = 7 * 24 * 3600  # seconds for which a presigned URL can be valid
_PAYLOAD_HEADER = "x-amz-content-sha256"
_EMPTY_HASH = hashlib.sha256().hexdigest()
_STAMP_FORMAT = "%Y%m%dT%H%M%SZ"
_STAMP = re.compile(r"[0-9]{8}T[0-9]{6}Z")
_CREDENTIAL = re.compile(r"([^/]*)/([0-9]{8}/[^/]*/s3/aws4_request)")  # key ID, scope
_BLANKS = re.compile(r"[ \t]+")
_FIELDS = ("Credential", "SignedHeaders", "Signature")
_BAD_HEADER = "AuthorizationHeaderMalformed"
_BAD_QUERY = "AuthorizationQueryParametersError"


@dataclass(frozen=True, slots=True)
class SignatureFields:
    """What a request states about its signature."""

    key_id: str
    scope: str  # DATE/REGION/s3/aws4_request
    stamp: str  # the time of signing
    signed_headers: tuple[str, ...]
    signature: str
    payload: str  # the SHA-256 of the body, or a word that names the body's encoding


class SignatureChain:
    """Verifies the signatures of one request. That of a chunk also covers the one before it."""

    def __init__(self, stated: SignatureFields, secret: str) -> None:
        self._stated = stated
        self._previous = stated.signature
        self._key = f"AWS4{secret}".encode()
        for part in stated.scope.split("/"):
            self._key = hmac.digest(self._key, part.encode(WIRE), "sha256")

    def signs_request(self, canonical: str) -> bool:
        """Whether the stated signature is that of this canonical request."""
        digest = hashlib.sha256(canonical.encode(WIRE)).hexdigest()
        return self._matches(self._stated.signature, ALGORITHM, digest)

    def signs_policy(self, policy: str) -> bool:
        """Whether the stated signature is that of a form's policy."""
        expected = hmac.digest(self._key, policy.encode(), "sha256").hex()
        return hmac.compare_digest(expected.encode(), self._stated.signature.encode())

    def verify_chunk(self, signature: str, sha256: str) -> None:
        """Check the signature of the next chunk, given the chunk's digest; raises `S3Error`."""
        self._advance(signature, "PAYLOAD", _EMPTY_HASH, sha256)

    def verify_trailers(self, signature: str, trailers: dict[str, str]) -> None:
        """Check the signature of the headers after the last chunk; raises `S3Error`."""
        text = "".join(f"{name}:{value}\n" for name, value in sorted(trailers.items()))
        self._advance(signature, "TRAILER", hashlib.sha256(text.encode(WIRE)).hexdigest())

    def _advance(self, signature: str, kind: str, *digests: str) -> None:
        if not self._matches(signature, f"{ALGORITHM}-{kind}", self._previous, *digests):
            raise S3Error(
                "SignatureDoesNotMatch",
                "A chunk of the body does not match its signature. Send the request again.",
            )
        self._previous = signature

    def _matches(self, signature: str, algorithm: str, *lines: str) -> bool:
        text = "\n".join((algorithm, self._stated.stamp, self._stated.scope, *lines))
        expected = hmac.digest(self._key, text.encode(WIRE), "sha256").hex()
        return hmac.compare_digest(expected.encode(), signature.encode(WIRE))


def parse(head: RequestHead, now: float) -> SignatureFields:
    """Return the signature of a request that is valid at `now` (Unix time); raises `S3Error`."""
    query = dict(head.query)
    in_header = "authorization" in head.headers
    in_query = not query.keys().isdisjoint(("X-Amz-Algorithm", "X-Amz-Signature", "AWSAccessKeyId"))
    if in_header and in_query:
        raise S3Error("InvalidArgument", "Sign either the headers or the URL, but not both.")
    if not in_header and not in_query:
        raise S3Error(
            "AccessDenied",
            "The request is not signed. Create an access key with `dfs user key add`.",
        )
    stated = _from_header(head, now) if in_header else _from_query(head, query, now)
    if head.headers.get("x-amz-security-token") or query.get("X-Amz-Security-Token"):
        raise S3Error("InvalidToken", "Session tokens are not supported. Unset AWS_SESSION_TOKEN.")
    # Otherwise the holder of a presigned upload URL could, for example, turn it into a copy.
    required = {"host", *(name for name in head.headers if name.startswith("x-amz-"))}
    if unsigned := required - {*stated.signed_headers, _PAYLOAD_HEADER}:
        raise S3Error(
            "AccessDenied", f"These headers must be signed: {', '.join(sorted(unsigned))}."
        )
    return stated


def verify(head: RequestHead, stated: SignatureFields, secret: str) -> SignatureChain:
    """Check a request's signature, and return the verifier for its body; raises `S3Error`."""
    pairs = sorted((_escape(k), _escape(v)) for k, v in head.query if k != "X-Amz-Signature")
    after_path = (
        "&".join(map("=".join, pairs)),
        *(
            f"{name}:{_BLANKS.sub(' ', head.headers.get(name, ''))}"
            for name in stated.signed_headers
        ),
        "",
        ";".join(stated.signed_headers),
        stated.payload,
    )
    chain = SignatureChain(stated, secret)
    # Some clients sign the path as they send it, even if that is not its canonical form.
    canonical = "/".join(_escape(unquote(part, WIRE)) for part in head.path.split("/"))
    for path in (canonical, head.path):
        if chain.signs_request("\n".join((head.method, path, *after_path))):
            return chain
    raise S3Error(
        "SignatureDoesNotMatch",
        "The signature does not match the request. Check the secret access key, and that no proxy"
        " changes the Host header or the path.",
    )


def parse_form(fields: Mapping[str, str]) -> SignatureFields:
    """Return the signature of a form, whose policy says how long it is valid; raises `S3Error`."""
    if "policy" not in fields:
        raise S3Error("AccessDenied", "The form is not signed: it needs the field `policy`.")
    _check_algorithm(fields.get("x-amz-algorithm", ""))
    if fields.get("x-amz-security-token"):
        raise S3Error("InvalidToken", "Session tokens are not supported. Unset AWS_SESSION_TOKEN.")
    text = fields.get("x-amz-credential", "")
    credential = _CREDENTIAL.fullmatch(text) if text.isascii() else None
    if credential is None or "x-amz-signature" not in fields:
        raise S3Error(
            "InvalidArgument",
            "The form needs x-amz-signature, and x-amz-credential with the value"
            " KEY_ID/DATE/REGION/s3/aws4_request.",
        )
    stamp = fields.get("x-amz-date", "")
    signature = fields["x-amz-signature"]
    return SignatureFields(credential[1], credential[2], stamp, (), signature, UNSIGNED_PAYLOAD)


def verify_form(fields: Mapping[str, str], stated: SignatureFields, secret: str) -> SignatureChain:
    """Check the signature of a form's policy; raises `S3Error`."""
    chain = SignatureChain(stated, secret)
    if not chain.signs_policy(fields["policy"]):
        raise S3Error(
            "SignatureDoesNotMatch",
            "The signature does not match the policy of the form. Check the secret access key.",
        )
    return chain


def _from_header(head: RequestHead, now: float) -> SignatureFields:
    algorithm, _, rest = head.headers["authorization"].partition(" ")
    _check_algorithm(algorithm)
    fields = {k: v for k, _, v in (field.strip().partition("=") for field in rest.split(","))}
    if fields.keys() != set(_FIELDS):
        raise S3Error(_BAD_HEADER, f"The Authorization header must have {', '.join(_FIELDS)}.")
    if _PAYLOAD_HEADER not in head.headers:
        raise S3Error(
            "InvalidRequest",
            f"The header {_PAYLOAD_HEADER} is missing. Set it to the SHA-256 of the body, or to"
            f" {UNSIGNED_PAYLOAD}.",
        )
    signed_at = _time(head.headers.get("x-amz-date", head.headers.get("date", "")), "AccessDenied")
    if (skew := abs(signed_at.timestamp() - now)) > MAX_SKEW:
        raise S3Error(
            "RequestTimeTooSkewed",
            f"The time of the request differs from the gateway's by {skew:.0f} seconds, but the"
            f" limit is {MAX_SKEW}. Synchronize the clocks.",
        )
    return _signature_fields(head, fields, signed_at, _BAD_HEADER)


def _from_query(head: RequestHead, query: dict[str, str], now: float) -> SignatureFields:
    _check_algorithm(query.get("X-Amz-Algorithm", ""))
    try:
        fields = {name: query[f"X-Amz-{name}"] for name in (*_FIELDS, "Date", "Expires")}
    except KeyError as e:
        raise S3Error(_BAD_QUERY, f"The presigned URL lacks the parameter {e}.") from None
    if not re.fullmatch(r"[0-9]{1,6}", fields["Expires"]) or int(fields["Expires"]) > MAX_EXPIRES:
        raise S3Error(_BAD_QUERY, f"X-Amz-Expires must be 0 to {MAX_EXPIRES} seconds (a week).")
    signed_at = _time(fields["Date"], _BAD_QUERY)
    age = now - signed_at.timestamp()
    if age < -MAX_SKEW:
        raise S3Error("AccessDenied", "The presigned URL is not valid yet. Check the clocks.")
    if age > int(fields["Expires"]):
        raise S3Error("AccessDenied", "The presigned URL has expired. Ask for a new one.")
    return _signature_fields(head, fields, signed_at, _BAD_QUERY)


def _signature_fields(
    head: RequestHead, fields: dict[str, str], signed_at: dt.datetime, code: str
) -> SignatureFields:
    stamp = signed_at.strftime(_STAMP_FORMAT)
    credential = _CREDENTIAL.fullmatch(fields["Credential"])
    if credential is None or not credential[2].startswith(stamp[:8]):
        raise S3Error(code, f"The credential must be KEY_ID/{stamp[:8]}/REGION/s3/aws4_request.")
    names = tuple(fields["SignedHeaders"].split(";"))
    if len(set(names)) < len(names):  # repeats would multiply the size of the canonical request
        raise S3Error(code, "SignedHeaders must name each header only once.")
    payload = head.headers.get(_PAYLOAD_HEADER, UNSIGNED_PAYLOAD)
    return SignatureFields(credential[1], credential[2], stamp, names, fields["Signature"], payload)


def _check_algorithm(algorithm: str) -> None:
    if algorithm != ALGORITHM:
        # Some clients switch to version 4 when they see the second sentence.
        raise S3Error(
            "InvalidRequest",
            f"Only Signature Version 4 is supported. Please use {ALGORITHM}. With boto3, pass"
            " config=Config(signature_version='s3v4').",
        )


def _time(text: str, code: str) -> dt.datetime:
    """Parse a time in the format of SigV4 or of HTTP."""
    try:
        if _STAMP.fullmatch(text):
            return dt.datetime.fromisoformat(text)
        time = parsedate_to_datetime(text)
        return time.replace(tzinfo=time.tzinfo or dt.UTC).astimezone(dt.UTC)
    except ValueError, OverflowError:
        raise S3Error(code, "X-Amz-Date must be a time such as 20260131T235959Z.") from None


def _escape(text: str) -> str:
    return quote(text, safe="", encoding=WIRE)
