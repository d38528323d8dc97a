package verbs

import (
	"fmt"
	"net/netip"
	"os"
	"path"
	"strconv"

	"github.com/kvd-io/kvd/internal/base/parse"
)

// FromEnv returns a Provider that selects devices and addresses according to these environment
// variables, each a comma-separated list:
//
//	KVD_RDMA_DEVICES       Provider.Devices
//	KVD_RDMA_DENY_DEVICES  Provider.DenyDevices
//	KVD_RDMA_GID_INDEX     Provider.GIDIndexes
//	KVD_RDMA_GID_ADDRESS   Provider.GIDAddresses
//
// A client needs no other settings, because it learns them from each node.
func FromEnv() (Provider, error) {
	var p Provider
	var err error
	const patterns = "device names or patterns such as mlx5_*"
	if p.Devices, err = envList("KVD_RDMA_DEVICES", patterns, parsePattern); err != nil {
		return Provider{}, err
	}
	if p.DenyDevices, err = envList("KVD_RDMA_DENY_DEVICES", patterns, parsePattern); err != nil {
		return Provider{}, err
	}
	if p.GIDIndexes, err = envList("KVD_RDMA_GID_INDEX", "GID indexes such as 3", parseGIDIndex); err != nil {
		return Provider{}, err
	}
	if p.GIDAddresses, err = envList("KVD_RDMA_GID_ADDRESS", "IP addresses", parseAddress); err != nil {
		return Provider{}, err
	}
	return p, p.Validate()
}

// envList parses a comma-separated environment variable. The want parameter describes valid items.
func envList[T any](name, want string, parseItem func(string) (T, error)) ([]T, error) {
	value := os.Getenv(name)
	items, err := parse.Words(value)
	if err != nil {
		return nil, fmt.Errorf("%s is %s: %w", name, parse.Quote(value), err)
	}
	var list []T
	for _, item := range items {
		parsed, err := parseItem(item)
		if err != nil {
			return nil, fmt.Errorf("%s is %q: expected %s, separated by commas", name, value, want)
		}
		list = append(list, parsed)
	}
	return list, nil
}

func parsePattern(s string) (string, error) {
	_, err := path.Match(s, "")
	return s, err
}

func parseGIDIndex(s string) (int, error) {
	index, err := strconv.ParseUint(s, 10, 12)
	return int(index), err
}

func parseAddress(s string) (netip.Addr, error) {
	addr, err := netip.ParseAddr(s)
	return addr.Unmap(), err
}
