services:
  store: { image: "store:$VERSION-$FLAVOR", environment: [FLAVOR], volumes: ["./rows:/rows", "index:/index"] }
volumes: { index: }
