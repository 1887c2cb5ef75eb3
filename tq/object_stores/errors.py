"""Turns an error of obstore into one line that gives the innermost cause and the next step, and no secret."""

import re

TEXT_CHARS_MAX = 500
_DUMP = "\n\nDebug source"
"""Matches the start of the Rust debug output in an obstore error.

That part says why a connection failed, but may hold secrets.
"""
_SECRET = re.compile(r"(?<=://)[^\s/]+(?=@)|(?<=[?&]sig=)[^\s&]+|(?<=<Token-\d>)[^<]+")
"""Matches an endpoint's user and password, an Azure signature, and the session token that S3 quotes."""
_CAUSE = re.compile(
    r"^ *(?:error: InvalidCertificate\(\s*(?P<certificate>\w+)|error: InvalidMessage\(\s*(?P<message>\w+)"
    r'|(?:message|error): "(?P<text>[^"\n]{1,100})",$)',
    re.MULTILINE,
)
_MISSING_CREDENTIALS = {
    "/latest/api/token": "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, because ~/.aws and AWS_PROFILE are"
    " not read",
    "/computeMetadata/": "set GOOGLE_APPLICATION_CREDENTIALS",
    "/metadata/identity/": "set AZURE_STORAGE_ACCOUNT_KEY",
}
"""The advice for missing credentials, keyed by the URL path of each cloud's credential service."""
_NEXT_STEPS = {
    "UnknownIssuer": "name a file with the store's CA in SSL_CERT_FILE",
    "NotValidForName": "use a host name that the store's certificate has",
    "Expired": "renew the store's certificate, or correct this machine's clock",
    "does not speak TLS": "check the endpoint's port, or use an http:// endpoint",
    "failed to lookup": "check the endpoint's host name",
    "": "check the endpoint's address, and that the store is running and reachable",
}
"""The advice for an error, by a part of its cause. The first match applies."""
_REFUSALS = {
    "NoSuchBucket": "create the bucket, or correct its name",
    "ExpiredToken": "renew the credentials",
    "RequestTimeTooSkewed": "correct this machine's clock",
}
"""The explanation of each error code in S3's reply."""
_UNUSABLE_SETTINGS = {
    "InvalidUri": "the endpoint is not a URL; write AWS_ENDPOINT as https://host:port, without quotes or"
    " spaces, and check AWS_REGION and the bucket's name",
    "InvalidHeaderValue": "a credential cannot be sent in a header; remove the line break or other control"
    " character from AWS_ACCESS_KEY_ID, AWS_SESSION_TOKEN or AWS_REGION",
}
"""Maps each error with which obstore panics while signing a request to the setting that causes it."""
_VARIABLE_PREFIXES = {"Generic MicrosoftAzure": "AZURE", "Generic GCS": "GOOGLE"}


def summarize(error: BaseException) -> str:
    text, _, dump = str(error).partition(_DUMP)
    for name, problem in _UNUSABLE_SETTINGS.items():
        if name in text:
            return problem
    cause = _connection_fault(dump) if "HTTP error" in text else ""
    summary = ": ".join(filter(None, (_masked(text)[:TEXT_CHARS_MAX], _masked(cause))))
    return "; ".join(filter(None, (summary, _next_step(text, cause))))


def _masked(text: str) -> str:
    return " ".join(_SECRET.sub("***", text).split())


def _connection_fault(dump: str) -> str:
    if (found := _CAUSE.search(dump)) is None:
        return ""
    if found["certificate"]:
        return f"invalid certificate: {found['certificate'].removesuffix('Context')}"
    return found["text"] or f"the server does not speak TLS ({found['message']})"


def _next_step(text: str, cause: str) -> str:
    for path, remedy in _MISSING_CREDENTIALS.items():
        if path in text:
            return f"no credentials are set, and the machine's own could not be fetched; {remedy}"
    for code, remedy in _REFUSALS.items():
        if f"<Code>{code}</Code>" in text:
            return remedy
    if "builder error" in text:  # all that obstore says when it refuses an endpoint without TLS
        prefix = next((each for store, each in _VARIABLE_PREFIXES.items() if store in text), "AWS")
        return f"for an http:// endpoint, set {prefix}_ALLOW_HTTP=true"
    if not cause and "error sending request" not in text:
        return ""
    return next(step for part, step in _NEXT_STEPS.items() if part in cause)
