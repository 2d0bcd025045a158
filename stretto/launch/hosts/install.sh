# Functions that give Stretto an environment of its own, for --install and for the install.sh of a clone.
# The caller sets python, torch, backend, root and place. It may set requirements: further packages, separated by spaces.

fail() {
    echo "$1" >&2
    exit 1
}

# Sets pip_python to a Python that has pip. Debian's own Python may have pip only in a venv.
find_pip() {
    for pip_python in "$python" python3 python /opt/conda/bin/python "$root/pip/bin/python"; do
        "$pip_python" -m pip --version && return
    done
    python3 -m venv "$root/pip"
}

pip_setting() {
    for section in :env: install global; do
        printf '%s\n' "$settings" | sed -n "s/^$section\.$1='\(..*\)'\$/\1/p"
    done | sed -n '1 { s/\\n/ /g; s/^ *//; p; }'
}

# uv does not read which mirror pip uses. $1: a setting of pip, $2: uv's variable for it, $3: its separator.
adopt_setting() {
    value=$(pip_setting "$1")
    [ -z "$value" ] || printenv "$2" >/dev/null || export "$2=$(printf %s "$value" | tr -s ' ' "$3")"
}

# pip only unpacks uv into a folder of Stretto. An old uv cannot choose the build of PyTorch.
find_uv() {
    find_pip && settings=$("$pip_python" -m pip config list)
    [ -n "$UV_INDEX_URL" ] || adopt_setting index-url UV_DEFAULT_INDEX ' '
    adopt_setting find-links UV_FIND_LINKS ,
    adopt_setting trusted-host UV_INSECURE_HOST ' '
    adopt_setting cert SSL_CERT_FILE ' '
    adopt_setting proxy HTTP_PROXY ' '
    adopt_setting proxy HTTPS_PROXY ' '
    PATH="$root/uv/bin:$PATH:$HOME/.local/bin"
    uv pip install --help | grep -q torch-backend ||
        PIP_REQUIRE_VIRTUALENV=0 PIP_USER=0 "$pip_python" -m pip install --upgrade --target "$root/uv" uv
    hash -r
    command -v uv
}

# With pip, the user can add a package as our messages advise.
install_with_torch() {
    uv pip install --python "$place/bin/python" --reinstall-package stretto "$@" "torch==$torch" pip $requirements \
        "$source" >>"$log" 2>&1
}

enter_root() {
    mkdir -p "$root" && cd "$root" || fail "cannot create $root; set XDG_DATA_HOME$there to a writable directory"
    exec 9>lock
    flock 9  # hosts that share this folder take turns
}

# Installs $1, a wheel or a clone. The caller's function `note` gets what the user should know.
install_stretto() {
    source=$1 log="$root/install.log" wanted="Stretto with PyTorch $torch${requirements:+ and $requirements}"
    unset UV_CONSTRAINT UV_OVERRIDE UV_TORCH_BACKEND  # an image pins the packages of its training with these
    find_uv >"$log" 2>&1 || fail "there is no uv, and pip cannot fetch it (see $log$there); install uv or pip$there"
    "$place/bin/python" -c 'import sys; sys.exit(sys.version_info < (3, 14))' >>"$log" 2>&1 ||
        uv venv --no-project --allow-existing --python '>=3.14,<3.16' "$place" >>"$log" 2>&1 ||
        fail "uv cannot set up Python 3.14 or 3.15 (see $log$there); install such a Python$there"
    if pip_setting no-index | grep -Eqix '1|y|yes|t|true|on'; then
        install_with_torch --no-index ||
            fail "pip has no-index, and uv cannot install $wanted from its find-links; see $log$there"
    elif ! install_with_torch --torch-backend "$backend"; then
        note "the index of PyTorch has failed, so Stretto gets the default build"
        install_with_torch || fail "uv cannot install $wanted; see $log$there"
    fi
    touch "$place/stretto-installed"
}

# A container may name its pip, its mirror and its proxy only for interactive shells; see programs.py.
adopt_terminal() {
    listed=$(mktemp) || return
    exec 7>"$listed" 8<"$listed"
    rm "$listed"
    TMUX=/dev/null,0,0 STY=stretto ZELLIJ=0 setsid -w timeout -s KILL 30 "${SHELL:-sh}" -l -i -c 'echo; exec env' \
        </dev/null >&7 2>/dev/null 8<&- 9>&-
    while IFS= read -r line; do
        case ${line%%=*} in
            *[!A-Za-z_]*) ;;
            PATH) PATH="$PATH:${line#*=}" ;;
            PIP_* | UV_*INDEX* | UV_*MIRROR | SSL_CERT_* | *_proxy | *_PROXY) export "$line" ;;
        esac
    done <&8
}

# Runs on a host, with the wheel of Stretto $version as its input.
# Each answer begins with a zero byte, because the login shell may print something, too.
install_sent_wheel() {
    note() { printf '\0%s' "$1"; }
    there=" there" wheel="$root/stretto-$version-py3-none-any.whl"
    adopt_terminal
    enter_root
    if [ ! -e "$place/stretto-installed" ]; then
        cat >"$wheel" || fail "cannot write $wheel; check that the disk has room"
        install_stretto "$wheel"
        rm "$wheel"
    fi
    note "$place/bin/python"
}
