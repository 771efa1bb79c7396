"""Django's built-in Redis cache backend."""

from django.conf import settings
from django.core.cache import cache

from common import URL, expect, wait_until

settings.configure(CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": URL}})

profile = {"name": "Ada", "photo": bytes(range(256)) * 1000}
cache.set("profile", profile)
assert cache.get("profile") == profile
expect(cache.add("profile", "other"), False)
expect(cache.get_or_set("visits", 10), 10)
expect(cache.incr("visits", 5), 15)
expect(cache.decr("visits"), 14)

pages = {f"page:{n}": f"text {n}" for n in range(100)}
cache.set_many(pages, timeout=3600)
expect(cache.get_many([*pages, "absent"]), pages)
cache.delete_many(pages)
expect(cache.get_many(pages), {})

expect(cache.incr_version("visits"), 2)
expect((cache.get("visits"), cache.get("visits", version=2)), (None, 14))

expect(cache.touch("profile", None), True)
expect(cache.touch("absent"), False)
cache.set("brief", 1, timeout=1)
wait_until("the entry expires", lambda: not cache.has_key("brief"))

cache.clear()
expect(cache.get("profile"), None)
