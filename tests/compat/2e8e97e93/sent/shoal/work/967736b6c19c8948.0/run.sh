#!/bin/sh
mkdir -p out
case $1 in
    first) echo 1 >out/first; echo 1 >out/stale ;;
    resumed) [ -e out/checkpoint ] || { echo half >out/checkpoint; exit 3; }
        cat out/checkpoint data/link >out/resumed ;;
    away) until [ -e "$2" ]; do sleep 0.1; done; cat out/first data/link >out/away ;;
    last) cat out/first out/away data/link >out/last; echo 2 >out/first; rm out/stale ;;
esac
