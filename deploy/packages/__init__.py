"""Build the .deb and the RPM: `make packages`, or `python -m deploy.packages.build --help`.

A package has its own virtual environment in /usr/lib/holdfast, with all dependencies, on the distribution's Python.
Installing it downloads nothing and touches no other Python package, and the distribution supplies the interpreter's
security updates. One site-packages directory serves every supported Python, because the file name of an extension
module contains its Python version. Nothing is compiled, so any machine builds the packages of both architectures.

`wheels` fetches the libraries, `tree` assembles the files that both formats share, and `build` packs them.
"""
