name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  packages:
    runs-on: ubuntu-24.04
    # The packages need the build machine's glibc or a later one.
    container: rust:1.100-bookworm
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install the tools for optimizing and for arm64
        run: |
          apt-get update
          apt-get install -y --no-install-recommends python3-venv qemu-user \
            gcc-aarch64-linux-gnu libc6-dev-arm64-cross
          rustup component add llvm-tools
          rustup target add aarch64-unknown-linux-gnu
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: SOURCE_DATE_EPOCH=$(git log -1 --format=%ct) make dist
      - name: Check that the version matches the tag
        run: target/optimized/x86_64/holdfast version | grep -F "Holdfast $GITHUB_REF_NAME "
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: target/dist/
          if-no-files-found: error

  image:
    strategy:
      matrix:
        include:
          - { architecture: x86_64, runner: ubuntu-24.04 }
          - { architecture: aarch64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: echo "IMAGE=localhost/holdfast:${GITHUB_REF_NAME#v}" >> "$GITHUB_ENV"
      - run: docker build -f src/packaging/kubernetes/Containerfile -t "$IMAGE" .
      - name: Check that the version matches the tag
        run: docker run --rm "$IMAGE" version | grep -F "Holdfast $GITHUB_REF_NAME "
      - name: Start a cluster
        working-directory: src/packaging/cluster
        run: |
          ./make-secrets.sh secrets
          HOLDFAST_IMAGE=$IMAGE docker compose up --wait || { docker compose logs; exit 1; }
          docker compose down --volumes
      - name: Save the image
        run: |
          mkdir -p target/image && cd target/image
          archive=holdfast-${GITHUB_REF_NAME#v}-image-$(uname -m).tar
          docker save --output "$archive" "$IMAGE"
          gzip "$archive"
          sha256sum "$archive.gz" > "$archive.gz.sha256"
      - uses: actions/upload-artifact@v4
        with:
          name: image-${{ matrix.architecture }}
          path: target/image/
          if-no-files-found: error
