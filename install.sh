#!/bin/sh
# Installs the command `stretto` from this clone, in an environment of its own. See docs/versions.md.

case $#:$1 in
    0: | 1:[!-]*) ;;
    *) echo "usage: $0 [PREFIX]    installs PREFIX/bin/stretto; the default PREFIX is ~/.local" >&2 && exit 2 ;;
esac
clone=$(dirname "$(realpath "$0")") && . "$clone/stretto/launch/hosts/install.sh" || exit
note() { echo "$1"; }

[ "$(uname)" = Linux ] || fail "$0 needs Linux. For stretto invite on this system, run: pip install ."
prefix=$(realpath -ms "${1:-$HOME/.local}") path_of_user=$PATH
root="$prefix/share/stretto" place="$prefix/share/stretto/env" python=python3 backend=${UV_TORCH_BACKEND:-cpu}
torch=$(sed -n 's/^torch==//p' "$clone/constraints.txt")  # all machines of a run need the same release
[ -z "$1" ] || export UV_PYTHON_INSTALL_DIR="$root/python"  # the prefix may be the only disk that survives a restart

mkdir -p "$prefix/bin" "$root" || fail "name a writable directory: $0 PREFIX"
echo "installing Stretto with PyTorch $torch; the downloads may take some minutes, and $root/install.log shows them"
enter_root
install_stretto "$clone"
ln -sf "$place/bin/stretto" "$prefix/bin/stretto" || exit
echo "installed $prefix/bin/stretto"
[ "$(PATH=$path_of_user && command -v stretto)" = "$prefix/bin/stretto" ] ||
    echo "to use it, run: export PATH=\"$prefix/bin:\$PATH\""
