# The process that keeps a pod's namespaces alive.
FROM localhost/base
ENTRYPOINT ["sleep", "infinity"]
