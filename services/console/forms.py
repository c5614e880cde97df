"""Reading submitted forms, and the CSRF check that each of them passes."""

import email
import secrets
from urllib.parse import parse_qsl

from starlette.exceptions import HTTPException
from starlette.requests import Request

MAX_FORM_BYTES = 4 << 20
MAX_UPLOAD_BYTES = 32 << 10


async def checked_form(request: Request, csrf_token: str) -> dict[str, str]:
    """Return the fields of a form, if it came from a page of this console."""
    body = await _body(request, MAX_FORM_BYTES, "Send records of this size with ringlog produce.")
    form = dict(parse_qsl(body.decode(errors="replace"), keep_blank_values=True))
    _check_origin(request, form.get("csrf_token", "").encode(), csrf_token)
    return form


async def checked_upload(request: Request, csrf_token: str) -> dict[str, bytes]:
    """Like `checked_form`, for a small form that has a file. Nothing is written to disk."""
    body = await _body(request, MAX_UPLOAD_BYTES, "This file is too large to be a key file.")
    head = f"Content-Type: {request.headers.get('content-type')}\r\n\r\n".encode()
    try:
        form = {
            str(part.get_param("name", header="content-disposition")): data
            for part in email.message_from_bytes(head + body).walk()
            if isinstance(data := part.get_payload(decode=True), bytes)
        }
    except RecursionError, ValueError:
        raise HTTPException(400, "The form is malformed.") from None
    _check_origin(request, form.get("csrf_token", b""), csrf_token)
    return form


async def _body(request: Request, limit_bytes: int, advice: str) -> bytes:
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > limit_bytes:
            raise HTTPException(413, advice)
    return bytes(body)


def _check_origin(request: Request, given: bytes, expected: str) -> None:
    is_foreign = request.headers.get("sec-fetch-site", "same-origin") != "same-origin"
    if is_foreign or not expected or not secrets.compare_digest(given, expected.encode()):
        raise HTTPException(
            403,
            "Nothing was changed, because the form has expired or came from another site. "
            "Go back, reload the page and try again.",
        )
