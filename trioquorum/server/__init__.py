"""The server: everything that runs in the process of ``trioquorum serve``, and reads its files.

``peer/`` is the task tree. It serves clients through ``client_port/``, orders their requests in ``pipeline/``, and
keeps them in ``storage/``. The decisions are made in the pure packages ``zab`` and ``tree``.

Import nothing here: client commands such as ``ls`` use ``process/``, and must start quickly.
"""
