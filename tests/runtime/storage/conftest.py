from tests.support.storage import home  # noqa: F401
