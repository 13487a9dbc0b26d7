"""JVM options that change who can authenticate by SASL mean what they mean in ZooKeeper, or are refused."""

import pytest

from tests.kit.certificates import peer_sasl
from trioquorum.config.zookeeper.zoo_cfg import load_zoo_cfg
from trioquorum.errors import ConfigError

KERBEROS = 'Krb5LoginModule required keyTab="/keytab" principal="zookeeper/host"'
MAIN = "[libdefaults]\n default_realm = MAIN\n"


def load(directory, module, option, **environment):
    (directory / "jaas.conf").write_text(f"Server {{ {module}; }};")
    (directory / "zoo.cfg").write_text(f"dataDir={directory}\nclientPort=2181\n")
    options = f"-Djava.security.auth.login.config={directory}/jaas.conf {option}"
    config, warnings = load_zoo_cfg(directory / "zoo.cfg", environment={"JVMFLAGS": options, **environment})
    return config.auth, warnings


def load_krb5(directory, text, **environment):
    (directory / "krb5.conf").write_text(text)
    return load(directory, KERBEROS, f"-Djava.security.krb5.conf={directory}/krb5.conf", **environment)[0]


@pytest.mark.parametrize("enabled", ["", "false", "true"])
def test_required_schemes_warn_unless_they_are_enforced(tmp_path, enabled):
    options = "-Dzookeeper.enforce.auth.schemes=sasl" + (enabled and f" -Dzookeeper.enforce.auth.enabled={enabled}")
    _, warnings = load(tmp_path, 'DigestLoginModule required user_bob="pw"', options)
    assert any("enforce.auth.schemes has no effect" in each for each in warnings) == (enabled != "true")


@pytest.mark.parametrize(("user", "password"), [("super", "new"), ("bob", "old")])
def test_super_password_replaces_only_an_existing_user_super(tmp_path, user, password):
    option = "-Dzookeeper.SASLAuthenticationProvider.superPassword=new"
    auth, warnings = load(tmp_path, f'DigestLoginModule required user_{user}="old"', option)
    assert auth.sasl_users == {user: password}
    assert any("superPassword has no effect" in each for each in warnings) == (user != "super")


@pytest.mark.parametrize(
    ("text", "realm"),
    [
        ("include DIR/a.conf\n" + MAIN, "INCLUDED"),
        ("includedir DIR\n" + MAIN, "INCLUDED"),
        ("includedir DIR\n[libdefaults]\n rdns = false\n", "INCLUDED"),
        ("[appdefaults]\n default_realm = OTHER\n" + MAIN, "MAIN"),
        (MAIN + " default_realm = SECOND\n", "MAIN"),
        ("[libdefaults]\n X = {\n default_realm = NESTED\n }\n default_realm = OUTER\n", "OUTER"),
        ("[libdefaults]\n default_realm = 'QUOTED'\n", "QUOTED"),
        ("[LibDefaults]\n default_realm = FIRST\n" + MAIN, "FIRST"),
    ],
)
def test_default_realm_is_the_one_that_jdk_17_reads(tmp_path, text, realm):
    included = tmp_path / "krb5.conf.d"
    included.mkdir()
    (included / "a.conf").write_text(MAIN.replace("MAIN", "INCLUDED"))
    (included / "0.bak").write_text(MAIN.replace("MAIN", "BACKUP"))
    assert load_krb5(tmp_path, text.replace("DIR", str(included))).kerberos_default_realm == realm


def test_only_comments_of_krb5_conf_may_be_latin_1(tmp_path):
    option = f"-Djava.security.krb5.conf={tmp_path}/krb5.conf"
    (tmp_path / "krb5.conf").write_text(f"# Köln\n{MAIN}", "latin-1")
    assert load(tmp_path, KERBEROS, option)[0].kerberos_default_realm == "MAIN"
    (tmp_path / "krb5.conf").write_text(MAIN.replace("MAIN", "KÖLN"), "latin-1")
    with pytest.raises(ConfigError, match="default_realm: is not UTF-8"):
        load(tmp_path, KERBEROS, option)


@pytest.mark.parametrize(
    ("line", "message"),
    [("include DIR/krb5.conf", "more than once"), ("include DIR/no", "no such file"), ("includedir DIR/no", "be read")],
)
def test_unusable_include_is_refused(tmp_path, line, message):
    with pytest.raises(ConfigError, match=message):
        load_krb5(tmp_path, f"{line.replace('DIR', str(tmp_path))}\n{MAIN}")


@pytest.mark.parametrize("line", ["permitted_enctypes = aes256-cts-hmac-sha384-192", "clockskew = 30"])
def test_ticket_restriction_requires_that_the_library_reads_the_file(tmp_path, line):
    with pytest.raises(ConfigError, match="set the environment variable KRB5_CONFIG="):
        load_krb5(tmp_path, MAIN + line)
    assert load_krb5(tmp_path, MAIN + line, KRB5_CONFIG=str(tmp_path / "krb5.conf")).kerberos_keytab
    assert load_krb5(tmp_path, f"{MAIN}# {line}\nclockskew = 300").kerberos_keytab


@pytest.mark.parametrize("value", [None, "", "false", "yes", "true", "TRUE"])
def test_fips_mode_disables_only_digest_logins(tmp_path, value):
    option, is_on = "" if value is None else f"-Dzookeeper.fips-mode={value}", value in ("true", "TRUE")
    auth, warnings = load(tmp_path, 'DigestLoginModule required user_bob="secret"', option)
    assert (not auth.sasl_users, any("disables DIGEST-MD5" in each for each in warnings)) == (is_on, is_on)
    assert load(tmp_path, KERBEROS, option)[0].kerberos_keytab


def test_fips_mode_is_refused_if_clients_must_use_digest_md5(tmp_path):
    options = "-Dzookeeper.fips-mode=true -Dzookeeper.sessionRequireClientSASLAuth=true"
    with pytest.raises(ConfigError, match="disables DIGEST-MD5"):
        load(tmp_path, 'DigestLoginModule required user_bob="secret"', options)


@pytest.mark.parametrize("switches", [1, 2, 3])
def test_fips_mode_never_lets_peers_use_or_skip_digest_md5(tmp_path, switches):
    lines = [f"dataDir={tmp_path}", "clientPort=2181", "initLimit=5", "syncLimit=2"]
    lines += [f"server.{peer}=127.0.0.{peer}:2888:3888" for peer in (1, 2, 3)]
    lines += [f"{key}={value}" for key, value in peer_sasl(tmp_path).items()]
    lines += [f"quorum.auth.{name}Sasl=true" for name in ("enable", "learnerRequire", "serverRequire")[:switches]]
    (file := tmp_path / "zoo.cfg").write_text("\n".join(lines))
    assert load_zoo_cfg(file, my_id=1)[0].peer_sasl is not None
    file.write_text("\n".join([*lines, "fips-mode=true"]))
    if switches == 1:
        config, warnings = load_zoo_cfg(file, my_id=1)
        assert (config.peer_sasl, any("disables DIGEST-MD5" in each for each in warnings)) == (None, True)
    else:
        with pytest.raises(ConfigError, match="peers cannot authenticate"):
            load_zoo_cfg(file, my_id=1)
