"""Finds the masters and the credential by the rules of the command `mesarch`."""

import base64
import fcntl
import json
import os
import re
import ssl
import stat
import tomllib
from contextlib import suppress
from dataclasses import dataclass, field, replace
from ipaddress import IPv6Address
from pathlib import Path
from typing import Any, Self

from ._errors import MesarchError

Settings = dict[str, Any]

KEYS = {"master": str, "ca": str, "user": str, "token": str, "master_keys": str, "context": str, "contexts": dict}
ADDRESS = re.compile(r"(https?://|mesos://)?(master@)?(?P<host>[\w.-]+|\[[\w:.%]+\])(:(?P<port>\d{1,5}))?/*")
ACCESS_KEYS = {"ca", "user", "token", "master_keys"}
LOCAL_MASTER_KEYS = "/var/lib/mesarch/master/security"
PEM_MARK = "-----BEGIN"


@dataclass(frozen=True)
class Config:
    """The masters of a cluster as `host:port`, their CA, and the value of the header `Authorization`."""

    masters: list[str]
    tls: ssl.SSLContext | None = None
    authorization: str | None = field(default=None, repr=False)
    _settings: Settings = field(default_factory=dict, repr=False, compare=False)

    @classmethod
    def find(cls, master: str | None = None) -> Self:
        """Returns the user's configuration, or raises `MesarchError`.

        The first of these names the masters: `master` (like `--master`), `MESARCH_MASTER`, the configuration file or its current
        context, the only running `mesarch dev`, the master on this machine, and 127.0.0.1:5050. `mesarch dev` and the local
        master count only if neither a CA nor a credential is configured.
        """
        try:
            masters, settings = _choose_cluster(master, _with_environment(_user_settings()))
            return cls(masters, _tls(settings), _authorization(settings), settings)
        except OSError as error:
            raise MesarchError(f"cannot use the configuration: {error}") from error

    def reloaded(self) -> Self:
        """Returns this configuration with the token that its file has now, or unchanged if the file cannot be used."""
        if "token" not in self._settings:
            return self

        try:
            return replace(self, authorization=_authorization(self._settings | {"token": _present_token(self._settings)}))
        except (OSError, ValueError, MesarchError):
            # Another program may be writing the file.
            return self


def _present_token(settings: Settings) -> str:
    token: str = settings["token"]
    if "token_origin" in settings:
        present = _read(_regular_file(settings["token_origin"]))
        # A file that names other masters by now has the token of another cluster.
        if present.get("master") == settings.get("master"):
            token = present.get("token", token)

    if token.startswith("file://"):
        _regular_file(Path(token.removeprefix("file://")))
    return token


def _regular_file(path: Path) -> Path:
    """Refuses a pipe, because reading it again could block."""
    if not path.is_file():
        raise MesarchError(f"{path} is not a regular file")
    return path


def _user_settings() -> Settings:
    default = Path(os.getenv("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "mesarch/config.toml")
    named = os.getenv("MESARCH_CONFIG")
    path = Path(named or default)
    settings = _read(path) if named or os.path.exists(path) else {}

    name = os.getenv("MESARCH_CONTEXT") or settings.get("context")
    if name is None:
        return settings
    if name not in settings.get("contexts", {}):
        raise MesarchError(f"{path} has no context {name!r}")

    # A context inherits nothing, so a token never reaches another cluster.
    context = _read(path.parent / settings["contexts"][name])
    if "master" not in context:
        raise MesarchError(f"the context {name!r} needs the key `master`")
    return context


def _read(path: Path) -> Settings:
    try:
        settings = tomllib.loads(path.read_text())
    except ValueError as error:
        raise MesarchError(f"{path}: {error}") from error

    for key, value in settings.items():
        if type(value) is not KEYS.get(key):
            raise MesarchError(f"{path}: the key `{key}` is unknown or has the wrong type; the keys are {', '.join(KEYS)}")
        if key in ("ca", "master_keys") and PEM_MARK not in value:
            settings[key] = str(path.parent / value)

    if "token" in settings:
        settings["token_origin"] = path.absolute()
    return settings


def _choose_cluster(master: str | None, settings: Settings) -> tuple[list[str], Settings]:
    # A configured credential must not reach a cluster that the user has not chosen, nor be replaced by that of an administrator.
    has_access_settings = bool(settings.keys() & ACCESS_KEYS)
    dev_clusters = [] if has_access_settings else _dev_clusters()

    if master is None:
        master = os.getenv("MESARCH_MASTER", "").strip() or settings.get("master")
    if master is not None:
        masters = [_address(entry) for entry in re.split(r"[,\s]+", _text(master).strip(", \n"))]
        for dev in dev_clusters:
            if set(masters) <= set(dev["masters"]):
                return masters, _dev_settings(dev)
        return masters, settings

    if len(dev_clusters) > 1:
        choices = " or ".join(sorted(",".join(dev["masters"]) for dev in dev_clusters))
        raise MesarchError(f"several clusters of `mesarch dev` run; set MESARCH_MASTER to {choices}")
    if dev_clusters:
        return dev_clusters[0]["masters"], _dev_settings(dev_clusters[0])

    if keys := settings.get("master_keys") if has_access_settings else LOCAL_MASTER_KEYS:
        with suppress(OSError):
            return Path(keys, "masters").read_text().split(), {"master_keys": keys}
    return ["127.0.0.1:5050"], settings


def _address(text: str) -> str:
    with suppress(ValueError):
        text = f"[{IPv6Address(text)}]"
    match = ADDRESS.fullmatch(text)
    if not match:
        raise MesarchError(f"{text!r} is not the address of a master; write HOST or HOST:PORT, and separate several by commas")
    return f"{match['host']}:{match['port'] or 5050}"


def _text(value: str) -> str:
    if value.startswith("file://"):
        return Path(value.removeprefix("file://")).read_text().strip()
    return value


def _dev_clusters() -> list[Settings]:
    """Returns the user's running clusters of `mesarch dev`."""
    parent = os.getenv("XDG_RUNTIME_DIR") or os.getenv("HOME")
    if not parent:
        return []
    registry = Path(parent, f".mesarch-dev-{os.getuid()}")
    if not _is_private_directory(registry):
        return []

    clusters = []
    for path in registry.iterdir():
        # A cluster may be starting or stopping.
        with suppress(OSError, ValueError):
            if _is_locked(path):
                clusters.append(json.loads(path.read_text()))
    return clusters


def _is_private_directory(path: Path) -> bool:
    try:
        status = path.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.getuid() and status.st_mode & 0o077 == 0


def _is_locked(path: Path) -> bool:
    with path.open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def _dev_settings(dev: Settings) -> Settings:
    return _read(Path(dev["config"])) if dev["config"] else {}


def _with_environment(settings: Settings) -> Settings:
    settings = dict(settings)
    # An empty token counts too: after a failed `$(mesarch login --print)`, the user of the file must not act.
    if "MESARCH_TOKEN" in os.environ:
        settings["token"] = os.environ["MESARCH_TOKEN"]
        settings.pop("token_origin", None)
        settings.pop("master_keys", None)

    for key, variable in [("ca", "MESARCH_CA_FILE"), ("user", "MESARCH_USER"), ("master_keys", "MESARCH_MASTER_KEYS")]:
        if value := os.getenv(variable):
            settings[key] = value
    return settings


def _tls(settings: Settings) -> ssl.SSLContext | None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if "master_keys" in settings:
        keys = Path(settings["master_keys"])
        context.load_verify_locations(cadata=(keys / "ca.pem").read_text())
        context.load_cert_chain(keys / "certificate.pem", keys / "key.pem")
        return context
    if "ca" in settings:
        ca = settings["ca"]
        context.load_verify_locations(cadata=ca if PEM_MARK in ca else Path(ca).read_text())
        return context
    return None


def _authorization(settings: Settings) -> str | None:
    if "master_keys" in settings or "token" not in settings:
        return None
    if not settings["token"]:
        raise MesarchError("the token is empty; set MESARCH_TOKEN to a token, or unset it")
    if "ca" not in settings:
        raise MesarchError("a token is sent only with TLS; set MESARCH_CA_FILE, or `ca` in the configuration")

    secret = _text(settings["token"])
    if secret.strip().startswith("mesarch."):
        return f"Bearer {secret.strip()}"
    if "user" not in settings:
        raise MesarchError("a password needs a user; set MESARCH_USER, or `user` in the configuration")
    return "Basic " + base64.b64encode(f"{settings['user']}:{secret}".encode()).decode()
