"""Copies the keys that a file lists from the Go program to mökv. It needs `pip install grpcio protobuf`.

usage: python3 copy_keys.py KEYS_FILE OLD_ADDRESS NEW_ADDRESS
"""

import sys
from pathlib import Path

import grpc
from google.protobuf.wrappers_pb2 import StringValue

file, old, new = sys.argv[1:]
get = grpc.insecure_channel(old).unary_unary("/api.KV/Get")
put = grpc.insecure_channel(new).unary_unary("/api.KV/Set")
keys = [key for key in Path(file).read_text(encoding="utf-8-sig").split("\n") if key]

copied = 0
for key in keys:
    # The key is field 1 and the value field 2, so a Get and its response together are a Set.
    request = StringValue(value=key).SerializeToString()
    try:
        put(request + get(request, timeout=10), timeout=10)
        copied += 1
    except grpc.RpcError as error:
        print(f"{key!r}: {error.details()}", file=sys.stderr)

print(f"copied {copied} of {len(keys)} keys")
sys.exit(copied < len(keys))
