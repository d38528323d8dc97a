package s3gateway

import (
	"crypto/rand"
	"strconv"
	"strings"
	"time"
)

// Markers
//
// A client continues a listing with the marker, or continuation token, of the previous page. That is normally
// just the page's last key. An origin that does not list in order would then be scanned again for each page, so
// its markers also have a stamp, which says when the listing began. The further pages can use any scan that has
// started since. A request without a stamp always gets a new scan, even if it names the same key.
//
// The pages may go to several gateways, whose clocks differ. Each gateway therefore reads only its own stamp,
// and adds one when it first sees the listing.

const (
	// stampSeparator starts with a tab, which XML can carry, and which no name in an origin contains. The tab
	// sorts before the characters of such names, so a marker selects the same keys if it is taken for a key.
	stampSeparator = "\tkvd-"
	// maxStamps limits the length of a marker.
	maxStamps = 16
)

// A marker is the position of a listing.
type marker struct {
	key    string
	stamps []string
}

func parseMarker(s string) marker {
	parts := strings.Split(s, stampSeparator)
	return marker{key: parts[0], stamps: parts[1:]}
}

func (m marker) String() string {
	return strings.Join(append([]string{m.key}, m.stamps...), stampSeparator)
}

// A listClock writes and reads the stamps of one gateway.
type listClock struct {
	id    string // starts each stamp
	epoch time.Time
}

func newListClock() listClock { return listClock{id: rand.Text()[:12], epoch: time.Now()} }

// began returns the time of the gateway's stamp in m. If there is none, it returns the current time and false.
func (c listClock) began(m marker) (_ time.Time, found bool) {
	for _, stamp := range m.stamps {
		digits, isOwn := strings.CutPrefix(stamp, c.id)
		nanos, err := strconv.ParseInt(digits, 10, 64)
		if elapsed := time.Duration(nanos); isOwn && err == nil && elapsed >= 0 && elapsed <= time.Since(c.epoch) {
			return c.epoch.Add(elapsed), true
		}
	}
	return time.Now(), false
}

// stamp returns m with a stamp of the given time. It drops the oldest stamps if there are too many.
func (c listClock) stamp(m marker, began time.Time) marker {
	m.stamps = append(m.stamps, c.id+strconv.FormatInt(int64(began.Sub(c.epoch)), 10))
	m.stamps = m.stamps[max(len(m.stamps)-maxStamps, 0):]
	return m
}
