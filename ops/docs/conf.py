"""Sphinx configuration of the manual. Build it with ``ops/manual``, which first collects the pages."""

import gc

from trioquorum import __version__

gc.set_threshold(10_000)  # With Python's default of 700, collections take a fifth of the build.

project = html_title = "trioquorum"
release = __version__
extensions = ["myst_parser", "ops.docgen.extension"]
templates_path = ["templates"]

myst_enable_extensions = ["alert"]  # GitHub's "> [!WARNING]" boxes.
myst_heading_anchors = 4
highlight_language = "none"
smartquotes = False  # It would turn the -- of an option into a dash.

html_theme = "furo"
html_static_path = ["static"]
html_css_files = ["manual.css"]
html_js_files = ["manual.js"]
html_show_copyright = html_copy_source = False
