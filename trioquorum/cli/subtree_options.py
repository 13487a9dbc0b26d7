"""The options that ``deploy`` shares with ``diff``, and ``export`` with ``copy`` and ``move``."""

from typing import Annotated, Final

import typer

Exclude = Annotated[
    list[str] | None,
    typer.Option(
        metavar="PATTERN",
        help="Leave matching znodes and their descendants alone. A pattern like '*.orig' matches a name at any depth, "
        "and one with a slash, like /db/password, starts at the top of the subtree. Can be repeated.",
    ),
]
ShowSecrets = Annotated[bool, typer.Option("--show-secrets", help="Also print values that world cannot read.")]
AllowInconsistent = Annotated[
    bool, typer.Option("--allow-inconsistent", help="Accept parts of transactions, if the values keep changing.")
]

HIDDEN_VALUE: Final = "The value is hidden, because world cannot read it; --show-secrets prints it"
