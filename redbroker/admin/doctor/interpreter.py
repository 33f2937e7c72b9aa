"""Which Python runs this process, and whether a faster build of it exists.

pyenv compiles Python without `--enable-optimizations`. Then a worker needs up to a fifth more processor time. Linux
distributions, container images and uv have optimised builds, although not all of them show this option.
"""

import platform
import sysconfig


def describe_interpreter(version: str | None = None, options: str | None = None) -> str:
    """Return the version of Python. For a slow build, add a warning and the command that replaces it.

    `options` are those of Python's `configure`. By default, version and options are those of this process.
    """
    version = version or platform.python_version()
    if options is None:
        options = sysconfig.get_config_var("CONFIG_ARGS") or ""
    is_built_by_pyenv = "/versions/" in options  # pyenv installs into `…/versions/VERSION`
    if not is_built_by_pyenv or "--enable-optimizations" in options:
        return version
    fix = f"PYTHON_CONFIGURE_OPTS=--enable-optimizations pyenv install --force {version}"
    return f"{version}, built without optimizations: a worker needs up to a fifth more processor time; fix: {fix}"
