# shellcheck shell=bash
# The cache of tools, for the scripts that fetch one. They source this file.
#
# The cache is PURELB_CACHE, else ~/.cache/purelb. Each version of a tool has a directory there. Any number of scripts may run at once:
# one fetches, and the others wait for it.

repository=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
cache=${PURELB_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/purelb}
[[ $cache == /* ]] || cache=$PWD/$cache

# Labs have no Internet access. They pass --cached, and a missing tool is then an error that names `remedy`.
cached=''
[[ " $* " != *' --cached '* ]] || cached=1
remedy='make fetch'

# Sets `directory` to the first of the cache's directories NAME that has all FILES. If none has them, tries the functions FETCH in turn.
#
# FETCH gets the missing files as arguments, and writes them into the empty directory `new`. If only FETCH can know the version, NAME ends
# with *, and FETCH writes the version into $new/version.
#
# Never call this in a condition: bash would then let FETCH continue after an error.
provide() { # DESCRIPTION 'FILES' NAME FETCH [NAME FETCH]...
  # FETCH sees the local variables of its callers, so theirs have a prefix.
  local tool_sources=("${@:3}") tool_index
  for ((tool_index = 0; tool_index < ${#tool_sources[@]}; tool_index += 2)); do
    if find_directory "${tool_sources[tool_index]}" "$2"; then return; fi
  done
  [[ ! $cached ]] || { echo "$cache lacks $1: $remedy" >&2 && exit 1; }

  echo "fetching $1 …" >&2
  for ((tool_index = 0; tool_index < ${#tool_sources[@]}; tool_index += 2)); do
    fill_directory "${tool_sources[tool_index]}" "$2" "${tool_sources[tool_index + 1]}"
    if find_directory "${tool_sources[tool_index]}" "$2"; then return; fi
  done
  echo "fetching $1 failed" >&2
  exit 1
}

find_directory() { # NAME 'FILES'
  for directory in "$cache"/$1; do
    [[ $(missing_files "$directory" "$2") ]] || return 0
  done
  return 1
}

missing_files() { # DIRECTORY 'FILES'
  local file
  for file in $2; do
    [[ -e $1/$file ]] || echo "$file"
  done
}

# Runs FETCH under a lock. Its files enter the cache only if it succeeds, each in one step.
fill_directory() { # NAME 'FILES' FETCH
  local tool_name=${1%\*} tool_files tool_file tool_status tool_started=$SECONDS
  local new=$cache/.$tool_name.new
  mkdir -p "$cache"
  {
    flock 9
    # Another caller may have fetched the tool while this one waited.
    if find_directory "$1" "$2"; then return; fi
    mapfile -t tool_files < <(missing_files "$cache/$tool_name" "$2")
    rm -rf "$new"
    mkdir "$new"

    set +e
    (
      set -e
      "$3" "${tool_files[@]}"
    ) >&2 9>&-
    tool_status=$?
    set -e

    [[ ! -s $new/version ]] || tool_name+=$(<"$new/version")
    for tool_file in "${tool_files[@]}"; do
      [[ $tool_status == 0 && -e $new/$tool_file ]] || continue
      mkdir -p "$cache/$tool_name"
      mv --no-target-directory "$new/$tool_file" "$cache/$tool_name/$tool_file"
    done
    rm -rf "$new"
  } 9>"$cache/.$tool_name.lock"
  [[ $(missing_files "$cache/$tool_name" "$2") ]] || echo "fetched $tool_name in $((SECONDS - tool_started)) s" >&2
}

download_file() { # URL FILE
  curl --fail --silent --location --connect-timeout 5 --retry 2 --output "$2" "$1"
}

# This machine's architecture, as official downloads name it.
go_architecture() {
  case $(uname -m) in
  x86_64) echo amd64 ;;
  aarch64) echo arm64 ;;
  *) return 1 ;;
  esac
}

# The first mirror with this label in apt's lists, if any.
apt_mirror() { # LABEL
  apt-get indextargets --format '$(SITE)' 'Created-By: Packages' "Label: $1" | sed -n 1p
}

# Whether apt takes this machine's packages from Debian. Ubuntu's mirrors have other packages and releases.
has_debian_mirror() {
  [[ $(apt-get indextargets --format '$(SITE)' 'Created-By: Packages') ]] || apt-get update -qq >&2
  [[ $(apt_mirror Debian) ]]
}

# Prints apt's sources for a release of Debian, the main one first: this machine's mirrors if they are Debian's, else the official ones.
debian_sources() { # SUITE
  local mirror=http://ftp.debian.org/debian security_mirror=http://security.debian.org/debian-security
  local keys=/usr/share/keyrings/debian-archive-keyring.gpg
  if has_debian_mirror; then mirror=$(apt_mirror Debian) security_mirror=$(apt_mirror Debian-Security); fi
  [[ -e $keys ]] || "$repository/.ci/packages" debian-archive-keyring >&2 || return

  echo "deb [signed-by=$keys] $mirror $1 main"
  echo "deb [signed-by=$keys] $mirror $1-updates main"
  [[ ! $security_mirror ]] || echo "deb [signed-by=$keys] $security_mirror $1-security main"
}

# Runs apt-get or apt-cache for any Debian release and architecture, as if nothing were installed. The first call fetches the package
# lists into DIRECTORY, and downloads go to DIRECTORY/apt-ARCHITECTURE/archives.
debian_apt() { # DIRECTORY SUITE ARCHITECTURE PROGRAM ARGUMENT...
  local state=$1/apt-$3 sources=$1/sources.list
  local options=(-o "APT::Architecture=$3" -o "APT::Architectures=$3" -o "Dir::State=$state" -o "Dir::State::status=/dev/null"
    -o "Dir::Cache=$state" -o "Dir::Etc::SourceList=$sources" -o Dir::Etc::SourceParts=/dev/null -o APT::Sandbox::User=root
    -o Acquire::Languages=none -o Dir::Cache::pkgcache=pkgcache.bin)
  if [[ ! -e $state ]]; then
    mkdir -p "$state/lists/partial" "$state/archives/partial"
    debian_sources "$2" >"$sources" || { rm -rf "$state" && return 1; }
    apt-get "${options[@]}" update -qq >&2 || { rm -rf "$state" && return 1; }
  fi
  "$4" "${options[@]}" "${@:5}"
}

# The version of a module in a go.mod.
pinned_version() { # GO.MOD MODULE
  awk -v module="$2" '{ sub("^require ", "") } $1 == module && $2 ~ /^v/ { print $2 }' "$1"
}

# Runs `go build` or `go install`, and shows its progress. A fifth of the compiler's time is garbage collection, which it can do without
# while there is memory.
compile_go() { # DESCRIPTION TOTAL|'' COMMAND ARGUMENT...
  command -v go >/dev/null || { echo "building $1 needs Go (go.dev/dl)" >&2 && return 1; }
  GOGC=${GOGC:-off} GOMEMLIMIT=${GOMEMLIMIT:-1500MiB} go "$3" -v "${@:4}" 2>&1 | "$repository/e2e/progress" "$1: packages compiled" "$2"
}

# Unpacks a package of PyPI that has one of these digests into `new`.
unpack_wheel() { # PACKAGE VERSION SHA-256...
  "$repository/.ci/packages" python3-pip
  python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore --no-deps --only-binary :all: \
    --target "$new" --require-hashes --requirement <(echo "$1==$2$(printf ' --hash=sha256:%s' "${@:3}")")
}
