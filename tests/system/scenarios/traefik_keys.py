"""Prints a stack in which each key of keys.txt, the first argument, is alone in a router, service or middleware that is in use."""

import json
import re
import sys

VALUES = {
    "text": "{{ .x }}: # 'ä'",
    "list": "a:b,null",
    "references": "absent",
    "reference": "absent",
    "scheme": "h2c",
    "number": "1",
    "switch": "true",
    "section": "true",
    "duration": "1h",
}


def expand(pattern):
    braces = re.search(r"\{(.*?)\}", pattern)
    if not braces:
        return [pattern]
    return [key for part in braces[1].split(",") for key in expand(pattern[: braces.start()] + part + pattern[braces.end() :])]


def labels_with(key, kind, name):
    protocol, group, _, field = key.split(".")[:4]
    labels = {
        f"{protocol}.routers.{name}.rule": f"Host(`{name}`)" if protocol == "http" else "ClientIP(`192.0.2.1`)",
        f"{protocol}.routers.{name}.service": name,
        f"{protocol}.services.{name}.loadbalancer.server.port": "1",
    }
    if group == "middlewares":
        labels[f"{protocol}.routers.{name}.middlewares"] = name
    if field in ["basicauth", "digestauth"]:
        labels[f"http.middlewares.{name}.{field}.users"] = "a:b"
    return labels | {key.replace("*", name).replace("[]", "[1]"): VALUES[kind]}


keys = [(key, kind) for pattern, kind in map(str.split, open(sys.argv[1])) for key in expand(pattern)]
groups = [{"http.routers.last.rule": "Host(`last`)", "http.routers.last.service": "noop@internal"}]
for number, (key, kind) in enumerate(keys):
    if len(groups[-1]) > 200:
        groups.append({})
    groups[-1] |= labels_with(key, kind, f"n{number}")
services = {
    f"s{number}": {"command": "true", "deploy": {"replicas": 0, "labels": {f"traefik.{key}": value for key, value in labels.items()}}}
    for number, labels in enumerate(groups)
}
print(json.dumps({"name": "keys", "services": services}))
