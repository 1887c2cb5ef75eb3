"""The types of setting, each with its parser and error messages.

Every value is parsed from a string, whether it comes from YAML, the environment or a flag. So `${PORT}` and
"6379" work like 6379, and `node_id: no` stays a string.
"""

import difflib
import math
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple, Protocol
from urllib.parse import urlsplit

from tq.errors import BadRequest
from tq.model.credentials import ApiKey, damage_of, mask_address
from tq.model.parsing import SCHEME, TRAILING_SLASH, duration_ms, parse_bool, split_namespace
from tq.model.urls import ESCAPING_HINT, url_problem
from tq.telemetry.logs import get_logger

ADDRESSES_MAX = 100
TEXT_CHARS_MAX = 4096

_LABEL = r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9])?"
URL_CHARS_MAX = 2_048
_WEB_HOST = re.compile(r"(?:[\w-]{1,63}\.)*[\w-]{1,63}\.?|[0-9a-f.]*:[0-9a-f:.]+")
_HOST = re.compile(rf"(?=.{{1,253}}\Z)({_LABEL}\.)*{_LABEL}|\[[0-9A-Fa-f:.]+\]")
_NULL_WORDS = frozenset({"", "null", "none", "~"})
_SYNONYMS = {"warn": "warning", "err": "error", "fatal": "critical"}
_SERVICE_LINK_REMEDY = (
    "expected a number; Kubernetes sets NAME_PORT to such a value for each Service, unless the pod has"
    " enableServiceLinks: false"
)


class InvalidSetting(Exception):
    """An invalid value, with a description and a remedy."""

    def __init__(self, text: str, remedy: str) -> None:
        super().__init__(text)
        self.text = text
        self.remedy = remedy


class Peer(NamedTuple):
    """Another member of the cluster. node_id: the address itself when the file gave a plain list."""

    node_id: str
    address: str


class ValueType(Protocol):
    """The base class of the types of settings. Each parses a value from text."""

    @property
    def expected(self) -> str:
        """A description of the valid values: `an integer from 0 to 65535`."""
        ...

    def read(self, text: str) -> object:
        """Parse a setting's text. Raises InvalidSetting."""
        ...


@dataclass(frozen=True)
class Integer:
    minimum: int
    maximum: int

    @property
    def expected(self) -> str:
        return f"an integer from {self.minimum} to {self.maximum}"

    def read(self, text: str) -> int:
        # int() would also accept non-ASCII digits and strings of any length.
        if not re.fullmatch(r"[+-]?[0-9][0-9_]{0,18}", text):
            remedy = _SERVICE_LINK_REMEDY if is_service_link(text) else f"expected {self.expected}"
            raise InvalidSetting(f"{quoted(text)} is not an integer", remedy)
        number = int(text.replace("_", ""))
        if not self.minimum <= number <= self.maximum:
            side = "smaller" if number < self.minimum else "larger"
            bound = self.minimum if number < self.minimum else self.maximum
            raise InvalidSetting(f"{number} is {side} than {bound}", f"expected {self.expected}")
        return number


@dataclass(frozen=True)
class IntegerOrAuto:
    integer: Integer

    @property
    def expected(self) -> str:
        return f"{self.integer.expected}, or auto"

    def read(self, text: str) -> int | str:
        if text.lower() == "auto":
            return "auto"
        try:
            return self.integer.read(text)
        except InvalidSetting as invalid:
            raise InvalidSetting(invalid.text, f"expected {self.expected}") from None


@dataclass(frozen=True)
class Number:
    minimum: float
    maximum: float

    @property
    def expected(self) -> str:
        return f"a number from {self.minimum:.12g} to {self.maximum:.12g}"

    def read(self, text: str) -> float:
        try:
            number = float(text)
        except ValueError:
            number = math.nan
        if not self.minimum <= number <= self.maximum:
            what = "is not a number" if math.isnan(number) else "is out of range"
            raise InvalidSetting(f"{quoted(text)} {what}", f"expected {self.expected}")
        return number


@dataclass(frozen=True)
class Duration:
    """A number in the setting's own unit, or a duration with a unit, such as `15s` or `12h`."""

    number: Integer | Number
    unit_ms: int

    @property
    def expected(self) -> str:
        return f"{self.number.expected}, or a duration"

    def read(self, text: str) -> float:
        if text[-1:].isalpha():
            with suppress(BadRequest):  # reported below as not a number
                text = str(duration_ms(text, "the value") / self.unit_ms).removesuffix(".0")
        return self.number.read(text)


@dataclass(frozen=True)
class Boolean:
    expected: str = "true or false"

    def read(self, text: str) -> bool:
        try:
            return parse_bool(text, "the value")
        except BadRequest as error:
            raise InvalidSetting(f"{quoted(text)} is not a boolean", f"expected {self.expected}") from error


@dataclass(frozen=True)
class Choice:
    words: tuple[str, ...]

    @property
    def expected(self) -> str:
        return f"one of {', '.join(self.words)}"

    def read(self, text: str) -> str:
        for word in (text.lower(), _SYNONYMS.get(text.lower())):
            if word in self.words:
                return word
        near = difflib.get_close_matches(text.lower(), self.words, n=1)
        hint = f"did you mean {near[0]}? " if near else ""
        raise InvalidSetting(f"{quoted(text)} is not a valid choice", f"{hint}expected {self.expected}")


@dataclass(frozen=True)
class Text:
    """A string that matches `pattern`. A `secret` value never appears in messages."""

    expected: str = "a string"
    pattern: str = r"[^\x00-\x1f\x7f]+"
    secret: bool = False
    chars_max: int = TEXT_CHARS_MAX

    def read(self, text: str) -> str:
        if len(text) > self.chars_max:
            raise InvalidSetting(f"found {len(text)} characters", f"expected at most {self.chars_max}")
        if not re.fullmatch(self.pattern, text):
            if self.secret and (damage := damage_of(text)):
                problem, _, remedy = damage.partition("; ")
                raise InvalidSetting(f"the value {problem}", remedy)
            what = "the value" if self.secret else quoted(text)
            raise InvalidSetting(f"{what} is invalid", f"expected {self.expected}")
        return text


@dataclass(frozen=True)
class Key:
    """The type of a setting that holds an API key."""

    expected: str = "a key without spaces"

    def read(self, text: str) -> ApiKey:
        key = ApiKey(text)
        Text(self.expected, r"[\x21-\x7e]+", secret=True).read(key)
        return key


@dataclass(frozen=True)
class FilePath:
    """A path in which a leading `~` is the home directory."""

    expected: str = "a path"

    def read(self, text: str) -> str:
        path = Text(self.expected).read(text)
        expanded = os.path.expanduser(path)
        # Expanding the path would abandon the data in a directory that is really named `~`.
        if expanded != path and os.path.exists(path):
            message = f"using {os.path.abspath(path)}, which exists, instead of {expanded}"
            get_logger("config").warning("literal_path", message)
            return path
        return expanded


@dataclass(frozen=True)
class ServerUrl:
    """The URL of another system's server, which may hold a password."""

    text: Text

    @property
    def expected(self) -> str:
        return self.text.expected

    def read(self, text: str) -> str:
        url = self.text.read(text)
        if fault := url_problem(url):
            raise InvalidSetting(fault, ESCAPING_HINT)
        return url


@dataclass(frozen=True)
class WebUrl:
    """An HTTP URL that may be a secret as a whole, so that no message quotes any part of it."""

    expected: str = "an http or https URL"

    def read(self, text: str) -> str:
        Text(
            f"{self.expected} of ASCII characters, without spaces", r"[\x21-\x7e]+", True, URL_CHARS_MAX
        ).read(text)
        if not text.lower().startswith(("http://", "https://")):
            raise InvalidSetting(
                "the URL does not begin with https:// or http://", f"expected {self.expected}"
            )
        try:
            parts = urlsplit(text)
            is_port_valid = parts.port != 0
        except ValueError:
            raise InvalidSetting("the URL's host or port is not valid", ESCAPING_HINT) from None
        if not is_port_valid:
            raise InvalidSetting("the URL's port is 0", "give the receiver's port")
        if "#" in text:
            raise InvalidSetting("the URL has a #, after which nothing would be sent", ESCAPING_HINT)
        if not _WEB_HOST.fullmatch(parts.hostname or ""):
            raise InvalidSetting("the URL has no valid host", "expected a name or an address after //")
        return text


@dataclass(frozen=True)
class Host:
    expected: str = "a host name or an address, such as 0.0.0.0, ::1 or broker-1"

    def read(self, text: str) -> str:
        bare = f"[{text}]" if text.count(":") > 1 and not text.startswith("[") else text
        if not _HOST.fullmatch(bare):
            raise InvalidSetting(f"{quoted(text)} is not a host", f"expected {self.expected}")
        return text.strip("[]")


@dataclass(frozen=True)
class Address:
    expected: str = "host:port, such as broker-1:6379 or [::1]:6379"

    def read(self, text: str) -> str:
        host, colon, port = text.rpartition(":")
        if not colon or not _HOST.fullmatch(host):
            raise InvalidSetting(f"{quoted(text)} is not an address", f"expected {self.expected}")
        Integer(0, 65535).read(port)
        return text


@dataclass(frozen=True)
class BrokerAddress:
    """An address as clients accept it: the scheme, the port and the namespace are optional."""

    expected: str = "host:port or tq://host:port/namespace"

    def read(self, text: str) -> str:
        text = mask_address(text)
        if "@" in text or "?" in text:
            remedy = f"expected {self.expected}; give an API key as api_key, --api-key or TQ_API_KEY"
            raise InvalidSetting(f"{quoted(text)} is not an address", remedy)
        try:
            text, namespace = split_namespace(text)
        except BadRequest as error:
            raise InvalidSetting(error.text, f"expected {self.expected}") from None
        has_scheme = text.lower().startswith(SCHEME)
        address = text[len(SCHEME) :].removesuffix("/") if has_scheme else text
        if address.endswith("/") and address.count("/") == 1 and "@" not in address:
            raise InvalidSetting(f"{quoted(text)} {TRAILING_SLASH}", f"expected {self.expected}")
        if not _HOST.fullmatch(address):
            Address().read(address)
        return f"{address}/{namespace}" if namespace else address


@dataclass(frozen=True)
class Size:
    """A number of bytes. K, M, G and T are powers of 1024, with or without `B` or `iB`."""

    minimum: int
    maximum: int
    expected: str = "a size such as 512MB or 2GiB"

    def read(self, text: str) -> int:
        match = re.fullmatch(r"([0-9]{1,19}(?:\.[0-9]+)?) ?(?:([kmgt])i?)?b?", text.lower())
        if not match:
            raise InvalidSetting(f"{quoted(text)} is not a size", f"expected {self.expected}")
        size = int(float(match[1]) * 1024 ** " kmgt".index(match[2] or " "))
        return Integer(self.minimum, self.maximum).read(str(size))


@dataclass(frozen=True)
class Listed:
    """The type of a setting that holds a list: in YAML, or as a comma-separated string."""

    item: ValueType
    count_max: int = ADDRESSES_MAX
    separator: str = ","

    @property
    def expected(self) -> str:
        return f"a list, each {self.item.expected}"

    def read(self, text: str) -> tuple[object, ...]:
        return tuple(self.item.read(part.strip()) for part in text.split(self.separator) if part.strip())


NODE_ID = Text("letters, digits, dot, dash and underscore, at most 64", r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
PORT = Integer(0, 65535)
"""The type of a port setting, in which 0 picks a free port."""
PATH = FilePath()
ADDRESS = Address()


@dataclass(frozen=True)
class Peers:
    """A map from node id to host:port, or a plain list of host:port."""

    node_id: Text = NODE_ID
    address: Address = ADDRESS
    count_max: int = 15
    expected: str = "a map such as {node2: host2:7379}, the text node2=host2:7379,..., or a list of host:port"

    def read(self, text: str) -> tuple[Peer, ...]:
        """Read `node2=host2:7379,node3=host3:7379`. The ids are optional."""
        entries = [entry.strip().rpartition("=") for entry in text.split(",")]
        if len(entries) > self.count_max:
            raise InvalidSetting(f"found {len(entries)} entries", f"expected at most {self.count_max}")
        peers: dict[str, Peer] = {}
        for name, _, written in entries:
            try:
                address = self.address.read(written)
            except InvalidSetting as error:
                raise InvalidSetting(error.text, f"expected {self.expected}") from None
            node_id = self.node_id.read(name) if name else address
            if node_id in peers:
                raise InvalidSetting(f"{quoted(node_id)} is listed twice", "keep one of them")
            peers[node_id] = Peer(node_id, address)
        return tuple(peers.values())


@dataclass(frozen=True)
class Optional:
    """A value that may be absent: null in YAML, `none` or `null` elsewhere. It is None then.

    may_be_empty: an empty text is None too, so that `${NAME:-}` can stand for it.
    """

    value_type: ValueType
    absent: str = "off"
    may_be_empty: bool = False

    @property
    def expected(self) -> str:
        return f"{self.value_type.expected}, or null"

    def read(self, text: str) -> object:
        return None if text.lower() in _NULL_WORDS else self.read_scalar(text)

    def read_scalar(self, text: str) -> object:
        """Read a YAML scalar that is not null. There, `none` is an ordinary word."""
        return None if self.may_be_empty and not text else self.value_type.read(text)


def is_service_link(text: str) -> bool:
    """Whether a value is one that Kubernetes or a Docker link has put in a variable NAME_PORT."""
    return text.startswith(("tcp://", "udp://", "sctp://"))


def quoted(text: str) -> str:
    """Quote a value for a message, truncating it if long and masking the credentials of a URL."""
    text = mask_address(text) if "://" in text else text
    return repr(text) if len(text) <= 60 else f"{text[:57]!r}..."


_REFERENCE = re.compile(
    r"\$\$\{|\$\{(?P<name>[A-Za-z_][A-Za-z0-9_]*)(?::-(?P<default>[^}]*))?\}|\$\{(?P<broken>[^}]*)"
)


def expand_variables(text: str, env: Mapping[str, str]) -> str:
    """The text with every `${NAME}` and `${NAME:-default}` replaced; `$${` stands for a plain `${`.

    An empty variable counts as set, except where a default is given, as in a shell.
    Raises InvalidSetting for a variable that is not set and for a reference that cannot be read.
    """

    def value_of(match: re.Match[str]) -> str:
        name, default = match["name"], match["default"]
        if match[0] == "$${":
            return "${"
        if name is None:
            raise InvalidSetting(
                "what follows ${ is not a reference",  # not quoted, because it may be part of a key
                "write ${NAME} or ${NAME:-default}, or $${ for a plain ${",
            )
        value = env.get(name)
        if default is not None:
            return value or default
        if value is None:
            raise UnsetVariable(
                f"the environment variable {name} is not set", f"set it, or write ${{{name}:-default}}"
            )
        return value

    return _REFERENCE.sub(value_of, text)


class UnsetVariable(InvalidSetting):
    """A reference to a variable that does not exist."""
