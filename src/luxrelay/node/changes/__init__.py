"""The signed changes of a cluster at one relay: its topics and its tokens."""
