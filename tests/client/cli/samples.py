"""A sample file of each format that `raftkv import` reads."""

from __future__ import annotations

ETCD_ROW = '{"key":"ZGIvcG9ydA==","create_revision":2,"mod_revision":2,"version":1,"value":"NTQzMg=="}'
SAMPLES = {
    "a.json": '{\n  "db": {"port": 5432}\n}\n',
    "a.yml": "# settings\ndb:\n  port: 5432\n",
    "a.toml": "# settings\n[db]\nport = 5432\n",
    ".env.local": "# settings\ndb/port=5432\n",
    "a.csv": "key,value\ndb/port,5432\n",
    "a.tsv": "key\tvalue\ndb/port\t5432\n",
    "consul.json": '[\n\t{\n\t\t"key": "db/port",\n\t\t"flags": 0,\n\t\t"value": "NTQzMg=="\n\t}\n]\n',
    "etcd.json": f'{{"header":{{"revision":4}},"kvs":[{ETCD_ROW}],"count":1}}\n',
    "etcd.ndjson": f"{ETCD_ROW}\n",
    "etcd-list.json": f"[{ETCD_ROW}]\n",
    "export.yaml": '{"key":"db/port","value":"5432"}\n{"end":true}\n',
    "indented.json": '{\n "key": "db/port",\n "value": "5432"\n}\n{\n "end": true\n}\n',
}
