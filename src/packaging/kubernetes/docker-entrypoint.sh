#!/bin/sh
# Runs a program if the first argument names one, and a holdfast subcommand otherwise.
set -e

case ${1-} in
    bao | holdfast | sh | bash | /*) exec "$@" ;;
    *) exec holdfast "$@" ;;
esac
