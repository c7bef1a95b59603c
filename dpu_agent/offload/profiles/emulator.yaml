# Every step, in software. The rates are those of one AMD EPYC core: `make bench ARGS=offload`.
name: emulator
max_buffer_mib: 16
gb_per_s:
  aes-128-gcm: {forward: 4.0, undo: 4.1}
  aes-256-gcm: {forward: 3.5, undo: 3.7}
  zstd: {forward: 0.84, undo: 0.86}
  lz4: {forward: 3.0, undo: 21.0}
  deflate: {forward: 0.12, undo: 0.38}
  crc32c: {forward: 18.0, undo: 13.0}
  sha256: {forward: 1.5, undo: 1.4}
  fp8-e4m3: {forward: 8.8, undo: 14.0}
  fp8-e5m2: {forward: 9.7, undo: 15.0}
  int8: {forward: 9.5, undo: 10.0}
  int4: {forward: 8.5, undo: 7.4}
