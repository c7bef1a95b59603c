#!/bin/sh
# LMCache's own benchmark stores, finds, loads and checks objects behind an agent.
#
#     examples/lmcache_l2.sh [host:port]
#
# Without a target it starts an agent on shared memory. docs/engines.md has the same for a server.
set -eu

target=${1-}
if [ -z "$target" ]; then
    target=127.0.0.1:50058
    kvlane agent --listen "$target" --set data.workers=2 &
    trap 'kill $!' EXIT
    until kvlane status "$target" >/dev/null 2>&1; do sleep 1; done
fi

lmcache bench l2 --no-skip-verify --num-keys 16 --in-flight 4 --data-size-kb 2048 --l2-adapter '{
  "type": "plugin",
  "module_path": "host_driver.integrations.lmcache",
  "class_name": "KvlaneL2Adapter",
  "adapter_params": {
    "target": "'"$target"'", "weights_version": "benchmark"}}'

kvlane status "$target"
