# The CI/CD variable KVLANE_SOURCE is the URL of a wheel, or git+https://... of the sources.
test:
  image: python:3.14
  variables:
    KVLANE_CACHE_DIR: $CI_PROJECT_DIR/.kvlane-cache
  cache:
    key: kvlane
    paths: [.kvlane-cache]
    when: always
  script:
    - apt-get update
    - apt-get install -y libibverbs-dev librdmacm-dev ibverbs-utils
    - pip install "kvlane[pytest] @ ${KVLANE_SOURCE:?set this CI/CD variable}"
    - pytest --basetemp=evidence
  artifacts:
    when: on_failure
    paths: ["evidence/**/*.pcapng"]
