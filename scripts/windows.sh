#!/bin/sh
# Usage: windows.sh DIRECTORY UV. Run by `make test-windows`, which has put Windows' Python in DIRECTORY/python.
# Makes a virtual environment for Windows that runs this checkout, and DIRECTORY/run, which runs a command in it.
set -eu
checkout=$PWD uv=$(realpath "$2")
cd "$1"
rm -rf venv wheel

# Without mountmgr.sys, each stat saves a call to another process.
# With Wine's own msvcp140, RocksDB stalls when it opens or closes, so Microsoft's is taken from Python's directory.
cat >run <<END
#!/bin/sh
export WINEPREFIX='$PWD/.wine' WINEDEBUG=-all WINEDLLOVERRIDES='mscoree,mshtml=;winedbg.exe,winemenubuilder.exe,mountmgr.sys=d;msvcp140=n'
export WINEPATH='Z:$PWD/venv/Scripts;Z:$PWD/python;Z:$PWD/python/Library/bin'
unset DISPLAY PYTHONDONTWRITEBYTECODE
exec wine "\$@"
END
chmod +x run

# Windows' Python cannot use a file that it inherits from Linux, so its output goes through a pipe.
run() {
  output=$(: | ./run "$@" 2>&1) || { echo "$output" >&2; exit 1; }
}

# The drive Z: is a link to /. It exists only during a run, because setuptools and --dev follow links in a checkout.
trap 'rm -f .wine/dosdevices/z:' EXIT
[ ! -d .wine/dosdevices ] || ln -sfn / .wine/dosdevices/z:
run winecfg -v win10
find .wine/drive_c/users -type l -delete  # these lead to the home directory
# Wine 8 lacks a part of WMI, a library that wheels written in Rust need, and CopyFile2.
rm -f python/DLLs/_wmi.pyd
library=.wine/drive_c/windows/system32/bcryptprimitives.dll
if [ ! -e $library ]; then
  printf 'EXPORTS\nProcessPrng = advapi32.SystemFunction036\n' >random.def
  ld -m i386pep --shared -e 0 random.def -o $library
fi
run python/python.exe -c 'import _winapi, venv; del _winapi.CopyFile2; venv.main()' --without-pip venv

export UV_SYSTEM_CERTS=1
packages=venv/Lib/site-packages
"$uv" pip install --quiet --target $packages --python-platform windows --python-version 3.14 \
  --constraints "$checkout/constraints.txt" --requirements "$checkout/pyproject.toml" \
  --extra celery --extra django --extra sqlalchemy --extra testing pip django-tasks

# Windows' own pip makes the commands, such as tq-worker.exe. They then import tq from the checkout.
mkdir -p wheel/tq
cp "$checkout/pyproject.toml" "$checkout/README.md" wheel
cp "$checkout/tq/version.py" wheel/tq
"$uv" build --quiet --wheel wheel
run python -m pip install --no-index --disable-pip-version-check wheel/dist/*.whl
rm -r wheel $packages/tq
echo "Z:$checkout" >$packages/checkout.pth

# Importing compiles only the modules that are used, which are a small part of those installed.
run python -c 'import celery.app.base, django.db.models, fastapi, grpc, psutil, pytest, rich.live, typer, uvicorn'
