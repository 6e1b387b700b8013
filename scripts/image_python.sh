#!/usr/bin/env bash
# Prepares build/image-python/checkout: a copy of this checkout, with the image's versions of Python and OpenSSL, and with the dispatcher
# compiled. It is a copy because a checkout holds the environment and the compiled modules of only one Python. Needs micromamba.
set -euo pipefail
cd "$(dirname "$0")/.."
home=$PWD/build/image-python
copy=$home/checkout
python=$(sed -nE 's/^ARG PYTHON=.*:(3\.[0-9]+)-slim-trixie$/\1/p' Dockerfile)
openssl=3.5  # as in Debian 13 (trixie)
prefix=$home/python-${python:?the Dockerfile has another base image; set its version of OpenSSL in $0}

if [ ! -x "$prefix/bin/python" ]; then
  rm -rf "$home"
  micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "python=$python" "openssl=$openssl"
fi

# The copy borrows this checkout's history. `git clone` would refuse a checkout that another user owns, as in a container.
git init --quiet "$copy"
git rev-parse --path-format=absolute --git-path objects >"$copy/.git/objects/info/alternates"
git -C "$copy" reset --quiet "$(git rev-parse HEAD)"
# Its index takes this checkout's files, including changes that are not committed. Its ignored files stay.
git --git-dir "$copy/.git" --work-tree . add --all
git -C "$copy" checkout-index --all --force
git -C "$copy" clean --quiet --force -d

PYTHON=$prefix/bin/python make --no-print-directory -C "$copy" dev native ONLY=dispatcher
