"""The ensemble's members and their addresses, which every role uses.

``members.py`` runs the tasks "newer configurations" and "former voters". ``dynamic_file.py`` runs "configuration
files", which retries failed writes of those files.
"""
