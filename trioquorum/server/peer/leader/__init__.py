"""The task "role: LEADING" (``leading.py``), and the role of a standalone server (``standalone.py``).

The role's children include "handover", "containers", "reconfigurations" (``reconfig_driver.py``), "leader monitor"
(``monitor.py``), and "disk probe" and "missing voters" (``discovery.py``). It also starts "learner master", whose code
is in ``peer/learner_master/``.
"""
