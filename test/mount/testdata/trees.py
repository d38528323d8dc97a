"""Makes one call of TestTrees."""

import sys

import fsspec

import kvd

api, url, call, source, target = sys.argv[1:]
if api == "client":
    with kvd.Client(url, writable=True) as client:
        getattr(client, f"{call}_prefix")(*filter(None, [source, target]))
else:
    fs = fsspec.filesystem("kvd", writable=url)
    if call == "upload":
        fs.put(source, f"{url}/{target}", recursive=True)
    elif call == "delete":
        fs.rm(f"{url}/{source}", recursive=True)
    else:
        transfer = fs.copy if call == "copy" else fs.mv
        transfer(f"{url}/{source}", f"{url}/{target}", recursive=True)
