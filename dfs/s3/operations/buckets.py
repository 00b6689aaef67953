"""Operations on whole buckets."""

from dfs.s3.documents import parse
from dfs.s3.errors import S3Error
from dfs.s3.operations.call import S3Call, S3Response, xml_response

DEFAULT_REGION = "us-east-1"  # S3 writes it as an empty location


async def create_bucket(call: S3Call) -> S3Response:
    """Create a volume. An existing one is a success, because many clients always ask first."""
    if body := await call.read_document():
        configuration = parse(body, "CreateBucketConfiguration", "LocationConstraint")
        region = configuration.findtext("LocationConstraint") or call.region
        if call.volume is None and region != call.region:
            raise S3Error("InvalidLocationConstraint", f"The gateway's region is {call.region}.")
    if call.volume is None:
        call.caller.record(call.action, call.request.bucket)
        await call.volumes.create(call.request.bucket)
    return S3Response(200, {"Location": f"/{call.request.bucket}"})


async def delete_bucket(call: S3Call) -> S3Response:
    """Delete an empty volume."""
    await call.volumes.delete(call.existing_volume())
    call.caller.record(call.action, call.request.bucket)
    return S3Response(204)


async def head_bucket(call: S3Call) -> S3Response:
    """Confirm that the bucket exists and is granted."""
    return S3Response(200, {"x-amz-bucket-region": call.region})


async def get_location(call: S3Call) -> S3Response:
    """Report the gateway's region."""
    return xml_response("LocationConstraint", "" if call.region == DEFAULT_REGION else call.region)


async def get_versioning(_call: S3Call) -> S3Response:
    """Report that versioning was never enabled."""
    return xml_response("VersioningConfiguration", {})
