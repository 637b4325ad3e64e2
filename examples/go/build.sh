#!/bin/sh
# Generates the stubs from the files of `mailraft protos api`, and builds build/inbox and build/tour
# with Debian's Go libraries. docs/inbox.md lists the packages.
set -eu
cd "$(dirname "$0")"

# The files declare no Go package, so that each project can choose its own.
files=$(cd api && echo mailraft/v1/*.proto)
options=$(printf 'M%s=example/mailraftv1,' $files)paths=import
mkdir -p build/src
protoc -I api --go_out="$options:build/src" --go-grpc_out="$options:build/src" $files

export GO111MODULE=off GOPROXY=off GOPATH="$PWD/build:/usr/share/gocode"
for program in inbox tour; do
    go build -tags $program -o build/$program .
done
