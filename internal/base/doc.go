// Package base has no code. Its subpackages are small utilities on which the SDK and the server are
// built. Any package may import them, so they import only each other.
package base
