name: Upload failed tests
description: Upload the logs and data that tools/test has kept.
runs:
  using: composite
  steps:
    # The tests ran as another user. A container's steps run as root, without sudo.
    - run: $(command -v sudo) tar --sparse --ignore-failed-read -czf failed-tests.tar.gz /tmp/ringlog.*
      shell: bash
    - uses: actions/upload-artifact@v4
      with:
        name: failed-tests-${{ github.job }}-${{ strategy.job-index }}
        path: failed-tests.tar.gz
