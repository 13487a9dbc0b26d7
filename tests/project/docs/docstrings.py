"""The examples in the docstrings of the API reference, by the qualified name of the documented object."""

import inspect
import re
import textwrap
from pkgutil import resolve_name

from ops.docgen import api

EXAMPLES = {
    name: textwrap.dedent(found[1])
    for name in api.entries()
    for doc in [inspect.cleandoc(resolve_name(name).__doc__ or "")]
    if (found := re.search(r"^Example::\n\n((?:    .*\n|\n)+)", f"{doc}\n", re.MULTILINE))
}
