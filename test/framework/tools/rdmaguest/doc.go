// Command rdmaguest runs programs in a small Linux VM with software RDMA devices (Soft-RoCE and
// soft-iWARP). The host needs neither an RDMA NIC nor kernel modules.
//
//	go run ./test/framework/tools/rdmaguest run ./prog -v
//	go test -tags rdmaguest -exec "$PWD/bin/rdmaguest run" ./rdma/verbs/...
//
// See DESIGN.md for how the guest is built.
package main
