"""Reads of settings that buckets and objects cannot change, and that clients ask for anyway."""

from collections.abc import Awaitable, Callable

from dfs.s3 import cors
from dfs.s3.documents import XmlFields, XmlText
from dfs.s3.errors import S3Error
from dfs.s3.operations.call import ENCRYPTION_METHOD, S3Call, S3Response, xml_response
from dfs.s3.operations.listings import OWNER

_GRANTEE = XmlText(
    '<Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="CanonicalUser">'
    f"<ID>{OWNER['ID']}</ID><DisplayName>{OWNER['DisplayName']}</DisplayName></Grantee>"
)


def absent(code: str, setting: str) -> Callable[[S3Call], Awaitable[S3Response]]:
    """Return the operation that reports a setting as missing, with S3's error for that."""

    async def run(_call: S3Call) -> S3Response:
        raise S3Error(code, f"The bucket has no {setting}.")

    return run


async def get_acl(call: S3Call) -> S3Response:
    """Report the ACL `private`."""
    if call.request.key:
        await (await call.bucket()).head(call.request.key)
    grant = XmlText(f"{_GRANTEE}<Permission>FULL_CONTROL</Permission>")
    return xml_response(
        "AccessControlPolicy", {"Owner": OWNER, "AccessControlList": {"Grant": grant}}
    )


async def get_cors(call: S3Call) -> S3Response:
    """Report the gateway's origins, which apply to all buckets."""
    if not call.settings.cors_origins:
        raise S3Error("NoSuchCORSConfiguration", "The gateway runs without --cors-origin.")
    rule: XmlFields = {
        "AllowedOrigin": list(call.settings.cors_origins),
        "AllowedMethod": list(cors.METHODS),
        "AllowedHeader": "*",
        "ExposeHeader": "*",
        "MaxAgeSeconds": cors.MAX_AGE,
    }
    return xml_response("CORSConfiguration", {"CORSRule": rule})


async def get_encryption(call: S3Call) -> S3Response:
    """Report whether the volume is encrypted."""
    if not call.encrypted:
        raise S3Error(
            "ServerSideEncryptionConfigurationNotFoundError", "The volume is not encrypted."
        )
    rule: XmlFields = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": ENCRYPTION_METHOD}}
    return xml_response("ServerSideEncryptionConfiguration", {"Rule": rule})
