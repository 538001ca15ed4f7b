"""With this folder on PYTHONPATH, every Python client that would decide for itself always packs.

It waits for the client's own import, so a process that has no client loads nothing more.
"""

import sys
from importlib.machinery import PathFinder

MODULE = "luxrelay.client.sender"


class Finder:
    """Changes `make_sender` once its module has run."""

    @staticmethod
    def find_spec(name, path, target=None):
        if name != MODULE:
            return None
        spec = PathFinder.find_spec(name, path, target)
        execute = spec.loader.exec_module

        def execute_and_change(module):
            execute(module)
            make_sender = module.make_sender

            def always_packing(*arguments, **options):
                if options.get("fee") is None:  # fees count signed messages, so packs change them
                    options.pop("packs_unasked", None)
                return make_sender(*arguments, **options)

            module.make_sender = always_packing

        spec.loader.exec_module = execute_and_change
        return spec


sys.meta_path.insert(0, Finder)
