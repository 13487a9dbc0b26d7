"""The server: the tasks, ports and files of ``trioquorum serve``.

``peer/`` is the task tree. A client's request arrives in ``client_port/``, is ordered in ``pipeline/``, and becomes
durable in ``storage/``. The pure packages ``trioquorum.zab`` and ``trioquorum.tree`` make the decisions.

This file must import nothing, because client commands such as ``ls`` use ``process/``, and must start quickly.
"""
