# Runs on a host, with the wheel as its input. installing.py sets python, version, torch, backend, root and place.
# Each answer begins with a zero byte, because the login shell may print something, too.

fail() {
    echo "$1" >&2
    exit 1
}

# pip only unpacks uv into a folder of Stretto. uv does not read which mirror pip uses.
fetch_uv() {
    for candidate in "$python" python3 /opt/conda/bin/python; do
        if "$candidate" -m pip install --upgrade --target "$root/uv" uv; then
            index=$("$candidate" -m pip config get global.index-url)
            index=${UV_DEFAULT_INDEX:-${PIP_INDEX_URL:-$index}}
            [ -z "$index" ] || export UV_DEFAULT_INDEX="$index"
            PATH="$root/uv/bin:$PATH"
            return
        fi
    done
    return 1
}

install_wheel() {
    uv pip install --python "$place/bin/python" "$@" "torch==$torch" "$wheel" >>"$log" 2>&1
}

mkdir -p "$root" && cd "$root" || fail "cannot create $root; set XDG_DATA_HOME there to a writable directory"
exec 9>lock
flock 9  # hosts that share this folder take turns
if [ ! -e "$place/stretto-installed" ]; then
    log="$root/install.log" wheel="$root/stretto-$version-py3-none-any.whl" PATH="$PATH:$HOME/.local/bin"
    unset UV_CONSTRAINT UV_OVERRIDE  # an image pins the packages of its training with these
    cat >"$wheel" || fail "cannot write $wheel; check that the disk has room"
    { command -v uv || fetch_uv; } >"$log" 2>&1 ||
        fail "it has no uv, and pip cannot fetch it (see $log there); install uv there"
    uv venv --no-project --allow-existing --python '>=3.11,<3.15' "$place" >>"$log" 2>&1 ||
        fail "uv cannot set up Python 3.11 to 3.14 (see $log there); install such a Python there"
    if ! install_wheel --torch-backend "$backend"; then
        install_wheel || fail "uv cannot install Stretto with PyTorch $torch; see $log there"
        printf '\0%s' "the index of PyTorch has failed, so it got the default build"
    fi
    rm "$wheel"
    touch "$place/stretto-installed"
fi
printf '\0%s' "$place/bin/python"
