"""ACLs as people type them, for the parsers of the command and of the web page."""

from trioquorum.tree.acl import digest_id

HASHED = digest_id(b"ann:secret")

ENTRIES = {
    "world:anyone:r": (1, "world", "anyone"),
    "world:anyone:": (0, "world", "anyone"),
    "auth::cdrwa": (31, "auth", ""),
    "sasl:billing:cdrwa": (31, "sasl", "billing"),
    "sasl:zk/host.example@EXAMPLE.ORG:w": (2, "sasl", "zk/host.example@EXAMPLE.ORG"),
    "sasl:team:Jane Doe:r": (1, "sasl", "team:Jane Doe"),
    f"digest:{HASHED}:ra": (17, "digest", HASHED),
    "ip:10.0.0.0/8:r": (1, "ip", "10.0.0.0/8"),
    "ip:fe80::ca:c": (4, "ip", "fe80::ca"),
    "x509:CN=a,OU=b+UID=c,O=d e:r": (1, "x509", "CN=a,OU=b+UID=c,O=d e"),
    r"x509:CN=a:r,O=Doe\, Inc.:d": (8, "x509", r"CN=a:r,O=Doe\, Inc."),
    r"x509:CN=\ a\=b\ ,L=Köln:r": (1, "x509", r"CN=\ a\=b\ ,L=Köln"),
    "x509:CN=a,OU=,O=:r": (1, "x509", "CN=a,OU=,O="),
    "x509:1.2.840.113549.1.9.1=#160161,CN=a:r": (1, "x509", "1.2.840.113549.1.9.1=#160161,CN=a"),
}

LISTS = {text: [entry] for text, entry in ENTRIES.items()} | {
    f"{first}{comma}{second}": [ENTRIES[first], ENTRIES[second]]
    for first in ENTRIES
    for second in ENTRIES
    for comma in (",", ", ")
}
"""Each entry alone, and all pairs."""

MISTAKES = [
    "sasl::r",
    "sasl: :r",
    "x509::r",
    "x509:CN=:r",
    "x509:CN=,O=b:r",
    "x509:CN=a, O=b:r",
    "x509:CN = a:r",
    "x509:cn=a:r",
    "x509:EMAILADDRESS=a@example.org,CN=a:r",
    "x509:2.5.4.5=17,CN=a:r",
    "x509:CN=a;O=b:r",
    r"x509:CN=a,L=K\C3\B6ln:r",
    "x509:CN=a=b:r",
    "x509:CN=a :r",
    "x509:CN=a\r:r",
    "x509:\ufeffCN=a:r",
    "ip:fe80::1%eth0:r",
    'x509:CN="a":r',
    "sasl:@EXAMPLE.ORG:r",
    "sasl:billing@:r",
    "sasl:billing :r",
    "sasl:billing:",
    "sasl:a,b:r",
    "sasl:a,sasl:b:r",
    "sasl:a:rx,sasl:b:r",
    "sasl:a:RW,world:anyone:r",
    "sasl:a:r;sasl:b:r",
    "sasl:a:r sasl:b:r",
    "sasl:a:r,,sasl:b:r",
    "sasl:a:r,",
    "sasl:a:r,sasl:b",
    "sasl:a:r,sasl::r",
    "auth::cdrwa world:anyone:r",
    "digest:ann:x:r",
    "world:anyone:r,digest:ann:secret:r",
]
