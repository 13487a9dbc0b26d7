"""The steps and checks with which tests set and change passwords."""

from contextlib import suppress

from tests.compatibility.interop.credentials.clients import (
    JAAS_MODULE,
    JOBS,
    connect,
)
from tests.compatibility.interop.credentials.deployment import (
    IDS,
    ZooCfgDeployment,
    install,
)
from trioquorum.errors import AuthFailedError, NoAuthError

OLD, NEW = "the-old-secret-0123456789", "the-new-secret-9876543210"


def admitting_servers(deployment, login):
    """Return the ids of the servers at which ``login`` may read the clients' znodes."""
    found = set()
    for i, address in zip(IDS, deployment.addresses, strict=True):
        with suppress(AuthFailedError, NoAuthError), connect(address, login) as client:
            client.get(JOBS)
            found.add(i)
    return found


def write_jaas(deployment, **sections):
    """Give the servers a JAAS file with ``sections``, each a dictionary of options. None omits an option."""
    text = ""
    for name, options in sections.items():
        listed = " ".join(f'{key}="{value}"' for key, value in options.items() if value)
        text += f"{name} {{ {JAAS_MODULE} {listed}; }};\n"
    deployment.settings["java.security.auth.login.config"] = install(deployment.directory / "jaas.conf", text.encode())


def set_client_passwords(deployment, first, second=None):
    if isinstance(deployment, ZooCfgDeployment):
        deployment.settings["sessionRequireClientSASLAuth"] = "true"
        write_jaas(deployment, Server={"user_billing": first, "trioquorum_second_billing": second})
    else:
        deployment.settings["auth.required_schemes"] = ["sasl"]
        deployment.settings |= {"auth.sasl_users.billing": first, "auth.sasl_second_passwords.billing": second}


def set_peer_passwords(deployment, first, second=None):
    if isinstance(deployment, ZooCfgDeployment):
        deployment.settings |= {
            f"quorum.auth.{key}Sasl": "true" for key in ("enable", "learnerRequire", "serverRequire")
        }
        accepted = {"user_peer": first, "trioquorum_second_peer": second}
        write_jaas(deployment, QuorumServer=accepted, QuorumLearner={"username": "peer", "password": first})
    else:
        deployment.settings |= {"peer_sasl.user": "peer", "peer_sasl.password": first}
        deployment.settings |= {"peer_sasl.users.peer": first, "peer_sasl.second_passwords.peer": second}
