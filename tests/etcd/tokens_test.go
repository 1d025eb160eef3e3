//go:build e2e

package common

// Several tests of other things ask for JWT, which mökv does not have. They run with the default tokens.
func init() {
	defaultAuthToken = ""
}
