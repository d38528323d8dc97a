package local

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
)

// FindCluster reports whether a client that has been given no cluster should use one at the default address
// instead of the local cache. That is so if this user runs it: any other user could listen there.
//
// It returns an error if a "kvd dev" of this user and host has stopped before it had uploaded all writes, because the
// local cache would not show them.
func FindCluster(address string) (found bool, err error) {
	if isOwnListener(address) {
		return true, nil
	}
	home, err := DevNoteHome()
	if err != nil {
		return false, nil // nor could kvd dev have left a note
	}
	for _, link := range Entries(home, "") {
		if text, err := os.ReadFile(link); err == nil {
			return false, &Failure{Message: string(text), Class: client.ErrUnavailable.Error()}
		}
	}
	return false, nil
}

// DevNoteHome returns the directory in which each "kvd dev" on this host links to a file that exists while it may hold
// writes. The file's text is the error for clients that do not find the cluster.
func DevNoteHome() (string, error) {
	home, err := DataHome()
	return filepath.Join(home, "kvd", "unflushed", Host()), err
}

// isOwnListener reports whether a process of this user listens at a local IPv4 address. Where the system does not
// tell the user, any listener counts. See proc_net(5).
func isOwnListener(address string) bool {
	const localField, stateField, userField = 1, 3, 7
	const listening = "0A"
	want, parseErr := netip.ParseAddrPort(address)
	table, err := os.ReadFile("/proc/net/tcp")
	if errors.Join(parseErr, err) != nil || !want.Addr().Is4() {
		c, err := net.DialTimeout("tcp", address, time.Second)
		return err == nil && c.Close() == nil
	}
	table6, _ := os.ReadFile("/proc/net/tcp6") // the kernel may lack IPv6
	reachable := []string{
		fmt.Sprintf("%08X:%04X", binary.NativeEndian.Uint32(want.Addr().AsSlice()), want.Port()),
		fmt.Sprintf("%08X:%04X", 0, want.Port()),
		fmt.Sprintf("%032X:%04X", 0, want.Port()),
	}
	for line := range strings.Lines(string(table) + string(table6)) {
		f := strings.Fields(line)
		if len(f) > userField && f[stateField] == listening && slices.Contains(reachable, f[localField]) {
			return f[userField] == strconv.Itoa(os.Geteuid())
		}
	}
	return false
}
