"""The package finds the same cluster and user as the command."""

import fcntl
import json
import os
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest
from dev_cluster import wait_until

from mesarch import Config, MesarchError, Pool


@pytest.fixture
def files(shared_cluster, tmp_path, monkeypatch):
    """Writes configurations into the working directory, and returns the values to which the cases refer."""
    monkeypatch.chdir(tmp_path)
    ann, bob = (tomllib.loads((shared_cluster.folder / f"{user}.toml").read_text()) for user in ["ann", "bob"])
    Path("home/mesarch").mkdir(parents=True)
    for name, text in {
        "ca.pem": ann["ca"],
        "token": bob["token"] + "\n",
        "password": "joe secret-of-joe\n",
        "ann.toml": f"master = 'https://{ann['master']}/'\nca = 'ca.pem'\ntoken = '{ann['token']}'",
        "home/mesarch/config.toml": f"context = 'a'\ncontexts = {{ a = '../../ann.toml', b = '{shared_cluster.folder}/bob.toml' }}",
        "typo.toml": "masters = 'a'",
    }.items():
        Path(name).write_text(text)
    return {"here": tmp_path, "dev": shared_cluster.folder, "master": ann["master"], "keys": Path(shared_cluster.ready["config"]).parent}


def export(monkeypatch, variables):
    for variable in variables.split():
        monkeypatch.setenv(*variable.split("="))


@pytest.mark.parametrize(
    ("variables", "user"),
    [
        ("XDG_RUNTIME_DIR={dev}", "admin"),
        ("XDG_RUNTIME_DIR={dev} MESARCH_MASTER={master}", "admin"),
        ("XDG_RUNTIME_DIR={dev} MESARCH_CONFIG=ann.toml", "ann"),
        ("XDG_CONFIG_HOME=home", "ann"),
        ("XDG_CONFIG_HOME=home MESARCH_CONTEXT=b", "bob"),
        ("MESARCH_CONFIG=ann.toml MESARCH_TOKEN=file://{here}/token", "bob"),
        ("MESARCH_MASTER={master} MESARCH_CA_FILE=ca.pem MESARCH_USER=joe MESARCH_TOKEN=secret-of-joe", "joe"),
        ("MESARCH_CONFIG=ann.toml MESARCH_MASTER_KEYS={keys}", "(master)"),
    ],
)
def test_both_act_as_the_same_user(shared_cluster, files, monkeypatch, variables, user):
    if user == "joe":
        shared_cluster.run("user", "import", "password")
        shared_cluster.run("team", "join", "guests", "joe")
    export(monkeypatch, variables.format(**files))

    assert json.loads(subprocess.check_output(["mesarch", "whoami", "-o", "json"]))["name"] == user
    with Pool("who"):
        assert [framework["principal"] or "(master)" for framework in shared_cluster.get("frameworks")] == [user]


@pytest.mark.parametrize(
    ("variables", "error"),
    [
        ("MESARCH_CONFIG=ann.toml MESARCH_TOKEN=", "token is empty"),
        ("MESARCH_CONFIG=ann.toml MESARCH_TOKEN=password", "needs a user"),
        ("MESARCH_CONFIG=ann.toml MESARCH_TOKEN=wrong MESARCH_USER=ann", "refuse the credential"),
        ("MESARCH_CONFIG=ann.toml MESARCH_CONTEXT=c", "no context 'c'"),
        ("MESARCH_CONFIG=ann.toml MESARCH_MASTER=zk://a/b", "not the address"),
        ("MESARCH_MASTER={master} MESARCH_TOKEN=file://{here}/token", "only with TLS"),
        ("XDG_RUNTIME_DIR={dev} MESARCH_TOKEN=file://{here}/token", "only with TLS"),
        ("MESARCH_CONFIG=typo.toml", "`masters` is unknown"),
        ("MESARCH_CONFIG=missing.toml", "missing.toml"),
    ],
)
def test_both_refuse_the_same_settings(files, monkeypatch, variables, error):
    export(monkeypatch, variables.format(**files))
    assert subprocess.run(["mesarch", "whoami"]).returncode != 0
    with pytest.raises(MesarchError, match=error):
        Pool("who")


def test_only_a_locked_entry_in_a_private_directory_is_a_dev_cluster(tmp_path):
    registry = tmp_path / f".mesarch-dev-{os.getuid()}"
    registry.mkdir(mode=0o700)
    for name in ["first", "second"]:
        (registry / name).write_text(json.dumps({"masters": [f"{name}:1"], "config": None}))
    default = ["127.0.0.1:5050"]
    assert Config.find().masters == default

    with (registry / "first").open() as first:
        fcntl.flock(first, fcntl.LOCK_EX)
        with (registry / "second").open() as second:
            fcntl.flock(second, fcntl.LOCK_EX)
            with pytest.raises(MesarchError, match="several clusters"):
                Config.find()
        assert Config.find().masters == ["first:1"]

        registry.chmod(0o702)
        assert Config.find().masters == default
        registry.chmod(0o700)

        os.chown(registry, 1, 1)
        assert Config.find().masters == default
        os.chown(registry, os.getuid(), os.getgid())

        registry.symlink_to(registry.rename(tmp_path / "elsewhere"))
        assert Config.find().masters == default


def test_the_keys_of_a_local_master_never_replace_a_named_user(files, monkeypatch):
    shutil.copytree(files["keys"], "keys")
    Path("keys/masters").write_text("m1:5050\nm2:5050\n")
    monkeypatch.setattr("mesarch._config.LOCAL_MASTER_KEYS", "keys")
    assert Config.find().masters == ["m1:5050", "m2:5050"]

    monkeypatch.setenv("MESARCH_USER", "ann")
    assert Config.find() == Config(["127.0.0.1:5050"])


def test_an_agent_cannot_pose_as_a_master(cluster):
    def refusal():
        with pytest.raises(MesarchError) as error:
            Pool("who", config=Config.find(cluster.ready["agents"][0]), timeout=2)
        return str(error.value)

    # On a busy machine, the timeout can come before the handshake.
    wait_until(lambda: "certificate" in refusal())


@pytest.mark.parametrize(
    ("token", "name", "old", "new", "expected"),
    [
        ("mesarch.old", "config.toml", "mesarch.old", "mesarch.new", "new"),
        ("file://{here}/token", "token", "mesarch.old", "mesarch.new", "new"),
        ("mesarch.old", "config.toml", "mesarch.old'\nmaster = 'a'", "mesarch.new'\nmaster = 'b'", "old"),
        ("mesarch.old", "config.toml", "mesarch.old'", "mesarch.ne", "old"),
    ],
)
def test_a_new_token_counts_only_in_a_valid_file_of_the_same_cluster(files, monkeypatch, token, name, old, new, expected):
    Path("token").write_text("mesarch.old")
    Path("config.toml").write_text(f"ca = 'ca.pem'\ntoken = '{token.format(**files)}'\nmaster = 'a'")
    monkeypatch.setenv("MESARCH_CONFIG", "config.toml")
    config = Config.find()

    Path(name).write_text(Path(name).read_text().replace(old, new))
    assert config.reloaded().authorization == f"Bearer mesarch.{expected}"
