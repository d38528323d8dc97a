"""Opens a URL, and answers each line of JSON on standard input with the result of a call."""

import json
import sys

import kvd

client = kvd.Client(sys.argv[1], writable=sys.argv[2] == "true")


def at(tag):
    return client.at(tag) if tag else client


def put(key, value):
    client.put(key, value.encode())


CALLS = {
    "ping": lambda: None,
    "get": lambda tag, key: at(tag).get(key).decode(),
    "list": lambda tag: {info.key: info.size for info in at(tag).list()},
    "put": put,
    "delete": client.delete,
    "flush": client.flush,
    "tag": client.tag,
    "delete_tag": client.delete_tag,
    "close": client.close,
}

with client:
    for line in sys.stdin:
        name, *args = json.loads(line)
        try:
            response = {"result": CALLS[name](*args)}
        except kvd.Error as error:
            response = {"error": str(error), "absent": isinstance(error, kvd.NotFoundError)}
        print(json.dumps(response), flush=True)
