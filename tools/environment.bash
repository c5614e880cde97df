# Shell functions that set up the Python environment for the scripts in tools/.
#
# They find a Python, create the virtual environment, install ringlog and system packages, and
# choose cache directories. Source this file from bash with `set -euo pipefail`, after setting ROOT
# to the absolute path of the clone. Sourcing it runs nothing.
#
# `prepare_environment KIND` sets:
#   VENV     the virtual environment, with ringlog installed
#   SCRATCH  a directory for caches and logs, owned by the current user
# The user may set RINGLOG_PYTHON to choose the interpreter, and RINGLOG_VENV the environment.

# These scripts also run on macOS, which has bash 3.2, BSD's options and nothing of util-linux.
# Before 4.4, bash takes an empty array for an unset variable.
[ $((BASH_VERSINFO[0] * 100 + BASH_VERSINFO[1])) -ge 404 ] || set +u

MINIMUM_PYTHON="3.14"
NETWORK_ATTEMPTS=3
UV_VERSION="0.14.1"

say() { printf '%s\n' "$*" >&2; }
fail() {
    say "error: $1"
    [ -z "${2:-}" ] || say "hint: $2"
    exit 1
}

# with_progress TEXT COMMAND...: run a command that may be silent for long, and show that it runs.
with_progress() {
    local ticker status=0 script="$$"
    printf '%s ' "$1" >&2
    shift
    # The ticker ends by itself if the command exits the script.
    (while sleep 2 2>/dev/null && kill -0 "$script" 2>/dev/null; do printf . >&2; done) >/dev/null &
    ticker=$!
    "$@" || status=$?
    # With SIGTERM, a ticker that has only just been forked would run this script's EXIT trap.
    { kill -9 "$ticker" && wait "$ticker"; } 2>/dev/null || true
    say ""
    return "$status"
}

# Create a directory if necessary, and succeed only if this user owns it and can write to it. This
# rejects a directory under /tmp that another user created first.
own_directory() {
    mkdir -p "$1" 2>/dev/null && [ -O "$1" ] && [ -w "$1" ] && [ -x "$1" ]
}

# Set SCRATCH, and make sure that HOME is writable, because pip, git and mypy need it. HOME may be
# unset, and a service user's home directory may be missing or read-only.
choose_scratch() {
    local user entry
    user="$(id -u)"
    if [ -z "${HOME:-}" ]; then
        entry="$(getent passwd "$user" || true)"
        HOME="$(printf '%s' "$entry" | cut -d: -f6)"
    fi
    local id
    id="$(printf '%s' "$ROOT" | cksum | cut -d' ' -f1)"
    local candidate
    for candidate in "${XDG_CACHE_HOME:-}" "${HOME:-/nonexistent}/.cache" \
        "${TMPDIR:-/tmp}/ringlog-cache-$user"; do
        [ -n "$candidate" ] || continue
        if own_directory "$candidate" && own_directory "$candidate/ringlog/$id"; then
            SCRATCH="$candidate/ringlog/$id"
            break
        fi
    done
    [ -n "${SCRATCH:-}" ] || fail "found no writable cache directory" \
        "set XDG_CACHE_HOME to a directory that you own"
    if ! { [ -d "${HOME:-}" ] && [ -w "${HOME:-}" ]; }; then
        own_directory "$SCRATCH/home"
        HOME="$SCRATCH/home"
    fi
    export HOME
}

# ---- system packages ------------------------------------------------------------------------

# run_with_retries COMMAND...: retry a command that may fail because of the network.
run_with_retries() {
    local attempt
    for ((attempt = 1; attempt <= NETWORK_ATTEMPTS; attempt++)); do
        "$@" && return 0
        [ "$attempt" -eq "$NETWORK_ATTEMPTS" ] || {
            say "attempt $attempt of $NETWORK_ATTEMPTS failed: $*"
            sleep $((attempt * 3))
        }
    done
    return 1
}

# install_packages PACKAGE...: install with apt-get, or print the command if not run as root.
install_packages() {
    local hint="sudo apt-get install -y $*"
    command -v apt-get >/dev/null || fail "missing: $*" "install these packages: $*"
    [ "$(id -u)" -eq 0 ] || fail "missing system packages: $*" "$hint"
    say "installing system packages: $*"
    export DEBIAN_FRONTEND=noninteractive
    run_with_retries apt-get -qq update >&2 || say "apt-get update failed; continuing with the old package lists"
    run_with_retries apt-get -qq install -y --no-install-recommends "$@" >&2 ||
        fail "apt-get could not install: $*" "$hint"
}

can_install_packages() { command -v apt-get >/dev/null && [ "$(id -u)" -eq 0 ]; }

# find_missing PACKAGE=COMMAND|/PATH...: set MISSING to the packages whose command or file is absent.
find_missing() {
    local pair
    MISSING=()
    for pair in "$@"; do
        case "${pair#*=}" in
        /*) [ -e "${pair#*=}" ] ;; # a file, such as a jar
        *) command -v "${pair#*=}" >/dev/null ;;
        esac || MISSING+=("${pair%%=*}")
    done
}

# ---- Python ---------------------------------------------------------------------------------

python_is_new_enough() {
    "$1" -c "import sys; sys.exit(sys.version_info < tuple(map(int, '$MINIMUM_PYTHON'.split('.'))))" \
        >/dev/null 2>&1
}

# can_make_environments PYTHON: Debian's python3 lacks ensurepip unless python3-venv is installed.
can_make_environments() {
    "$1" -c 'import ensurepip, venv' >/dev/null 2>&1 || "$1" -m virtualenv --version >/dev/null 2>&1
}

# Set PYTHON to the first interpreter that is new enough, preferring one that can create a virtual
# environment. PYTHON is empty if there is none. RINGLOG_PYTHON is never replaced by another one.
look_for_python() {
    local candidate first=""
    PYTHON="${RINGLOG_PYTHON:-}"
    if [ -n "$PYTHON" ]; then
        python_is_new_enough "$PYTHON" && return 0
        fail "RINGLOG_PYTHON: $PYTHON does not run, or is older than Python $MINIMUM_PYTHON" \
            "give the full path of the interpreter, or unset RINGLOG_PYTHON"
    fi
    # The minimum comes first, as in .python-version: not every requirement has a wheel for 3.15.
    for candidate in "python$MINIMUM_PYTHON" python3 python3.15 python; do
        python_is_new_enough "$candidate" || continue
        [ -n "$first" ] || first="$candidate"
        if can_make_environments "$candidate"; then
            PYTHON="$candidate"
            return 0
        fi
    done
    PYTHON="$first"
}

find_python() {
    look_for_python
    [ -n "$PYTHON" ] || {
        install_packages python3 python3-venv
        look_for_python
    }
    [ -n "$PYTHON" ] || fail "no Python $MINIMUM_PYTHON or newer on PATH ($PATH)" \
        "install it, or give its path: RINGLOG_PYTHON=/path/to/python$MINIMUM_PYTHON $0"
    can_make_environments "$PYTHON" || {
        local version
        version="$("$PYTHON" -c 'import sys; print("%d.%d" % sys.version_info[:2])')"
        install_packages "python$version-venv"
    }
}

# Fail for an environment that uses an older Python or was copied from another location.
environment_works() {
    [ -x "$1/bin/python" ] && [ -w "$1" ] && python_is_new_enough "$1/bin/python" &&
        [ "$("$1/bin/python" -c 'import sys; print(sys.prefix)' 2>/dev/null)" -ef "$1" ] &&
        "$1/bin/python" -m pip --version >/dev/null 2>&1
}

has_files() (
    shopt -s dotglob nullglob
    set -- "$1"/*
    [ "$#" -gt 0 ]
)

make_environment() {
    VENV="${RINGLOG_VENV:-$ROOT/.venv}"
    [[ "$VENV" == /* ]] || VENV="$PWD/$VENV"
    # Fall back to SCRATCH if this user cannot write to the clone or to its existing .venv.
    if [ -z "${RINGLOG_VENV:-}" ]; then
        if [ -e "$VENV" ]; then [ -w "$VENV" ]; else [ -w "$ROOT" ]; fi || VENV="$SCRATCH/venv"
    fi
    if environment_works "$VENV"; then
        [ -n "${RINGLOG_PYTHON:-}" ] || return 0
        look_for_python
        [ "$("$PYTHON" -VV)" != "$("$VENV/bin/python" -VV)" ] || return 0
        fail "$VENV has $("$VENV/bin/python" -V), from another interpreter than RINGLOG_PYTHON" \
            "set RINGLOG_VENV to a new directory for $PYTHON, or remove $VENV"
    fi
    # Creating an environment clears its directory, so a directory chosen by the user must be empty.
    if [ "$VENV" != "$ROOT/.venv" ] && [ "$VENV" != "$SCRATCH/venv" ] && has_files "$VENV"; then
        fail "RINGLOG_VENV: $VENV is not empty, and is not a writable virtual environment with pip and Python $MINIMUM_PYTHON or newer" \
            "choose a directory that does not exist yet, or remove this one"
    fi
    find_python
    rm -f "$VENV/ringlog-installed"
    local module=(venv)
    "$PYTHON" -c 'import ensurepip, venv' >/dev/null 2>&1 || module=(virtualenv --quiet)
    with_progress "creating a virtual environment in $VENV with $PYTHON" \
        "$PYTHON" -m "${module[@]}" --clear "$VENV" >&2 ||
        fail "$PYTHON cannot create a virtual environment in $VENV" "sudo apt-get install -y python3-venv"
}

# ---- ringlog in the environment -------------------------------------------------------------

pip_install() {
    run_with_retries "$VENV/bin/python" -m pip --disable-pip-version-check install -q "$@" >&2 ||
        fail "pip could not install: $*" "check the network, or set PIP_INDEX_URL to a reachable package index"
}

# uv_install ARGUMENT...: install with uv, which is several times faster than pip. uv does not read
# pip's settings, so pass on the index, and fail if others restrict where packages come from.
uv_install() (
    local pip=("$VENV/bin/python" -m pip --disable-pip-version-check) settings section index
    settings="$("${pip[@]}" config list)" || return 1
    [[ ! "$settings" =~ \.(no-index|extra-index-url|proxy|constraint|require-hashes)= ]] || return 1
    for section in global install :env:; do # in rising order of precedence
        index="$(sed -n "s/^$section\.index-url='\(.*\)'\$/\1/p" <<<"$settings")"
        [ -z "$index" ] || export UV_DEFAULT_INDEX="$index"
    done
    PATH="$VENV/bin:$PATH"
    command -v uv >/dev/null || "${pip[@]}" install -q --only-binary uv "uv==$UV_VERSION" >&2 || return 1
    uv pip install -q --python "$VENV/bin/python" --cache-dir "$SCRATCH/../uv" \
        --reinstall-package ringlog "$@" >&2
)

has_compiler() { [[ ! "${TEST_MISSING_PACKAGES:-}" =~ gcc|libc6-dev|python3-dev ]]; }

# Let all clones and both kinds of install share the compiled modules, and drop the unused ones.
share_build_cache() {
    [ -z "${RINGLOG_BUILD_CACHE:-}" ] && own_directory "$SCRATCH/../compiled" || return 0
    export RINGLOG_BUILD_CACHE="$SCRATCH/../compiled"
    find "$RINGLOG_BUILD_CACHE" -type f -mtime +30 -delete 2>/dev/null || true
}

is_compiled() {
    RINGLOG_PURE_PYTHON="" "$VENV/bin/python" -IB -c \
        'from ringlog.speedups import COMPILED; raise SystemExit(not COMPILED)' 2>/dev/null
}

# Bring the compiled modules of an editable install up to date. Only the changed ones are compiled.
compile_changes() {
    has_compiler && ! is_compiled || return 0
    (cd "$ROOT" && with_progress "compiling the changed modules" \
        "$VENV/bin/python" setup.py --quiet build_ext --inplace >&2) && is_compiled ||
        fail "the modules that setup.py lists did not compile" "see the messages above"
}

# Print a fingerprint of the packaging configuration. If it changes, ringlog is reinstalled. It also
# changes when the tests gain a compiler, because they then need the compiled modules.
installation_stamp() {
    local suffix=""
    has_compiler || suffix=" uncompiled"
    printf '%s %s %s%s\n' "$1" "$ROOT" \
        "$(cat "$ROOT"/{setup.cfg,setup.py,pyproject.toml} | cksum)" \
        "$suffix"
}

# Write the files needed for an installation as a tar stream. They are listed explicitly, because
# the clone may also hold files that change during the copy, such as a running broker's data.
pack_sources() {
    tar -C "$ROOT" --exclude=__pycache__ --exclude='*.so' --exclude='sources.*.txt' -cf - \
        pyproject.toml setup.cfg setup.py MANIFEST.in README.md LICENSE \
        ringlog archive broker client registry replication services storage tools
}

# install_ringlog ARGUMENT...: install or reinstall ringlog, with uv if possible.
install_ringlog() {
    uv_install "$@" && return 0
    say "cannot use uv here; installing with pip"
    # Edits do not change the version, so pip would keep the old files.
    [ ! -e "$VENV/bin/ringlog" ] || "$VENV/bin/python" -m pip uninstall -qy ringlog >&2
    pip_install --no-compile "$@"
}

# Install from a copy of the sources, because the build writes egg-info next to them, and the clone
# may be read-only.
install_copy() {
    local copy="$SCRATCH/source"
    rm -rf "$copy"
    mkdir -p "$copy"
    pack_sources | tar -C "$copy" -xf -
    with_progress "compiling and installing ringlog" install_ringlog "$copy$1"
    rm -rf "$copy"
}

# prepare_environment KIND: `test` is an editable install with the test dependencies, and `plain` is
# a normal install. An up-to-date `test` environment also satisfies `plain`.
prepare_environment() {
    local kind="$1" stamp copied
    choose_scratch
    make_environment
    local named="${RINGLOG_VENV:-}"
    # Do not pass these variables on to child processes.
    unset RINGLOG_VENV RINGLOG_PYTHON
    # No install compiles bytecode. Some container images also disable its caching, and each process
    # would then compile all its modules.
    unset PYTHONDONTWRITEBYTECODE
    # If RINGLOG_VENV already contains ringlog, use it unchanged.
    [ -z "$named" ] || [ ! -x "$VENV/bin/ringlog" ] || return 0
    share_build_cache
    stamp="$VENV/ringlog-installed"
    copied="$(installation_stamp "$kind copy") $(pack_sources | cksum)"
    case "$(cat "$stamp" 2>/dev/null)" in
    "$copied") return 0 ;;
    "$(installation_stamp test)")
        compile_changes
        return 0
        ;;
    "$(installation_stamp test) uncompiled") [ "$kind" = test ] || return 0 ;;
    esac
    rm -f "$stamp"
    if [ "$kind" = plain ]; then
        install_copy ""
    elif [ -w "$ROOT" ]; then
        with_progress "installing ringlog and the tests' packages" \
            install_ringlog --editable "$ROOT[test]"
        installation_stamp test >"$stamp"
        compile_changes # the install succeeds even if the C compiler fails
        return 0
    else
        install_copy "[test]"
    fi
    printf '%s\n' "$copied" >"$stamp"
}

# Keep tool caches outside the clone, so that `git status` stays clean and a read-only clone works.
export_cache_folders() {
    own_directory "$SCRATCH/hypothesis" && export HYPOTHESIS_STORAGE_DIRECTORY="$SCRATCH/hypothesis"
    own_directory "$SCRATCH/mypy" && export MYPY_CACHE_DIR="$SCRATCH/mypy"
    # mypy needs the symbolic links in ringlog/. A read-only clone without them gets a linked copy.
    if [ ! -d "$ROOT/ringlog/storage" ]; then
        export MYPYPATH="$SCRATCH/linked"
        rm -rf "$MYPYPATH" && mkdir -p "$MYPYPATH/ringlog"
        ln -s "$ROOT"/ringlog/{*.*,*/} "$ROOT"/{archive,broker,client,registry,replication,services,storage,tools} "$MYPYPATH/ringlog"
    fi
    own_directory "$SCRATCH/ruff" && export RUFF_CACHE_DIR="$SCRATCH/ruff"
    own_directory "$SCRATCH/pytest" && PYTEST_CACHE="$SCRATCH/pytest"
    own_directory "$SCRATCH/bytecode" && export PYTHONPYCACHEPREFIX="$SCRATCH/bytecode"
}
