"""Which pages count as those of the site itself."""

import pytest

from crdtpubsub.asgi.origins import Origins


@pytest.mark.parametrize(
    ("scheme", "host", "origin", "is_allowed"),
    [
        ("ws", "shop.test", "http://shop.test", True),
        ("wss", "SHOP.test:8443", "https://shop.test:8443", True),
        ("wss", "shop.test:443", "https://shop.test", True),
        ("ws", "shop.test:80", "http://shop.test", True),
        ("ws", "[::1]:8000", "http://[::1]:8000", True),
        # A proxy ends TLS, and may omit the port.
        ("ws", "shop.test", "https://shop.test", True),
        ("ws", "shop.test:443", "https://shop.test", True),
        ("ws", "shop.test:8443", "https://shop.test:8443", True),
        ("ws", "shop.test", "https://shop.test:8443", True),
        # Another port.
        ("wss", "shop.test:8443", "https://shop.test:9000", False),
        ("wss", "shop.test:8443", "https://shop.test", False),
        ("ws", "shop.test:443", "http://shop.test", False),
        ("ws", "shop.test:80", "http://shop.test:0", False),
        ("ws", "[::1]:8000", "http://[::1]:8001", False),
        # A page without TLS.
        ("wss", "shop.test", "http://shop.test", False),
        ("wss", "shop.test:8443", "HTTP://shop.test:8443", False),
        ("https", "shop.test", "http://shop.test", False),
        # Malformed headers.
        ("ws", "shop.test:x", "http://shop.test", False),
        ("ws", "shop.test", "http://shop.test:99999", False),
        ("ws", "", "null", False),
    ],
)
def test_page_must_match_the_site(scheme, host, origin, is_allowed):
    scope = {"scheme": scheme, "headers": [(b"host", host.encode()), (b"origin", origin.encode())]}
    assert Origins(None).allow(scope) is is_allowed
    assert Origins([origin]).allow(scope)
