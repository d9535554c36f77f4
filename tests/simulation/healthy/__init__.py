"""The life of a healthy host in mode protect: no card is pulled and none dies, so none may be removed."""
