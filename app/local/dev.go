package local

import (
	"crypto/tls"
	"crypto/x509"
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

const (
	// firstOrdinaryUser is the lowest ID that Linux distributions give to people. See UID_MIN in login.defs(5).
	firstOrdinaryUser = 1000
	// probeTimeout limits the wait for another user's listener to answer.
	probeTimeout = 2 * time.Second
)

// FindCluster reports whether a client that has been given no cluster should use one at the default address
// instead of the local cache. That is so if this user runs it, or if a system user does and it is not private.
//
// It returns an error if the local cache could miss writes that the origin lacks: if a "kvd dev" of this user and host
// has stopped before it had uploaded them, or if another ordinary user runs a node that is not private. That node is
// not used unasked, because anyone could listen there.
func FindCluster(address string) (found bool, err error) {
	user, listens := listenerUser(address)
	if listens && user == os.Geteuid() {
		return true, nil
	}
	if notes := readDevNotes(); len(notes) > 0 {
		return false, &Failure{Message: notes[0], Class: client.ErrUnavailable.Error()}
	}
	if !listens {
		return false, nil
	}
	return considerListener(address, user)
}

// StoppedDevWarnings describes each "kvd dev" of this user and host that has stopped before it had uploaded its writes.
// The address is the default one, as for [FindCluster].
func StoppedDevWarnings(address string) []string {
	if user, listens := listenerUser(address); listens && user == os.Geteuid() {
		return nil
	}
	return readDevNotes()
}

func readDevNotes() []string {
	home, err := DevNoteHome()
	if err != nil {
		return nil // nor could kvd dev have left a note
	}
	var notes []string
	for _, link := range Entries(home, "") {
		if text, err := os.ReadFile(link); err == nil {
			notes = append(notes, string(text))
		}
	}
	return notes
}

// considerListener is [FindCluster] for an address at which another user listens.
func considerListener(address string, user int) (found bool, err error) {
	isNode, timedOut := probe(address)
	if user < firstOrdinaryUser {
		return isNode || timedOut, nil // a node that hangs may still hold writes
	}
	if !isNode {
		return false, nil
	}
	message := fmt.Sprintf("choose a cluster: user %d runs a node at %s, which may have files that the bucket lacks; "+
		"set KVD_ENDPOINTS to that address if you trust it, or else to a cluster of your own", user, address)
	return false, &Failure{Message: message, Class: client.ErrUnavailable.Error()}
}

// probe reports whether the listener at an address answers like a node that is open to other users. It begins a TLS
// handshake, which a node with TLS answers with its certificate, and one without with the SETTINGS frame of HTTP/2.
// A private node answers other users with HTTP/1, or closes the connection.
func probe(address string) (isNode, timedOut bool) {
	const frameTypeOffset, settingsFrame = 3, 0x4 // RFC 9113, sections 4.1 and 6.5
	trustNobody := &tls.Config{RootCAs: x509.NewCertPool()}
	c, err := tls.DialWithDialer(&net.Dialer{Timeout: probeTimeout}, "tcp", address, trustNobody)
	if err == nil {
		_ = c.Close()
		return true, false
	}
	if plain, ok := errors.AsType[tls.RecordHeaderError](err); ok {
		return plain.RecordHeader[frameTypeOffset] == settingsFrame, false
	}
	_, hasCertificate := errors.AsType[*tls.CertificateVerificationError](err)
	return hasCertificate, os.IsTimeout(err)
}

// DevNoteHome returns the directory in which each "kvd dev" on this host links to a file that exists while it may hold
// writes. The file's text is the error for clients that do not find the cluster.
func DevNoteHome() (string, error) {
	home, err := DataHome()
	return filepath.Join(home, "kvd", "unflushed", Host()), err
}

// listenerUser returns the user who listens at a local IPv4 address. Where the system does not tell, any listener
// counts as this user's. See proc_net(5).
func listenerUser(address string) (user int, listens bool) {
	const localField, stateField, userField = 1, 3, 7
	const listening = "0A"
	want, parseErr := netip.ParseAddrPort(address)
	table, err := os.ReadFile("/proc/net/tcp")
	if errors.Join(parseErr, err) != nil || !want.Addr().Is4() {
		c, err := net.DialTimeout("tcp", address, time.Second)
		return os.Geteuid(), err == nil && c.Close() == nil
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
			user, err := strconv.Atoi(f[userField])
			return user, err == nil
		}
	}
	return 0, false
}
