package filesystem

import "time"

// DefaultMaxAge returns the default of Config.MaxAge. It is shorter for a writable namespace, whose files
// other hosts may change at any time.
func DefaultMaxAge(writable bool) time.Duration {
	if writable {
		return 2 * time.Second
	}
	return time.Minute
}

// AgeShares divides a mount's maximum age between the client and the kernel. The kernel caches what the client
// may have cached already, so whatever one keeps for the long share, the other keeps for the short one:
//
//   - The client reuses a listing, or the absence of a key, for the short share. That is enough to look up
//     a directory, find its modification time and read its entries with one request. The kernel
//     keeps the results for the long share.
//   - A read-only client reuses a file's version for the long share, because every open needs it. The
//     kernel keeps the result of looking up a file for the short share, and then asks the client again.
//
// A writable client treats versions like listings, except that an open always asks the origin.
type AgeShares struct{ Short, Long time.Duration }

// SplitMaxAge returns the shares of a maximum age. Both are positive, because the client gives zero another meaning.
func SplitMaxAge(maxAge time.Duration) AgeShares {
	maxAge = max(maxAge, 2*time.Nanosecond)
	short := min(maxAge/2, time.Second)
	return AgeShares{Short: short, Long: maxAge - short}
}
