package filesystem

import "time"

// DefaultTTL returns the default of Config.TTL. It is shorter for a writable namespace, whose files
// other hosts may change at any time.
func DefaultTTL(writable bool) time.Duration {
	if writable {
		return 2 * time.Second
	}
	return time.Minute
}

// TTLShares divides a mount's TTL between the client and the kernel. The kernel caches what the client
// may have cached already, so whatever one keeps for the long share, the other keeps for the short one:
//
//   - The client reuses a listing, or the absence of a key, for the short share. That is enough to look up
//     a directory, find its modification time and read its entries with one request. The kernel
//     keeps the results for the long share.
//   - A read-only client reuses a file's version for the long share, because every open needs it. The
//     kernel keeps the result of looking up a file for the short share, and then asks the client again.
//
// A writable client treats versions like listings, except that an open always asks the origin.
type TTLShares struct{ Short, Long time.Duration }

// SplitTTL returns the shares of a TTL. Both are positive, because the client gives zero another meaning.
func SplitTTL(ttl time.Duration) TTLShares {
	ttl = max(ttl, 2*time.Nanosecond)
	short := min(ttl/2, time.Second)
	return TTLShares{Short: short, Long: ttl - short}
}
