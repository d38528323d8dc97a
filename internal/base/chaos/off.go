//go:build !chaos

package chaos

// Enabled reports whether the binary was built with the chaos tag.
const Enabled = false

// Broken always returns false without the chaos tag.
func Broken(Variant) bool { return false }

// Linger does nothing without the chaos tag.
func Linger() {}

// Later does nothing without the chaos tag.
func Later(any, func()) {}

// RunLater does nothing without the chaos tag.
func RunLater(any) {}
