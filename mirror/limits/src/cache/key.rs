//! One type for the keys of all caches.

use std::any::Any;
use std::borrow::Borrow;
use std::hash::{Hash, Hasher};

/// `Hash` and `Eq` for a trait object.
pub(super) trait CacheKey: Any + Send + Sync {
    fn hash_into(&self, hasher: &mut dyn Hasher);
    fn equals(&self, other: &dyn Any) -> bool;
}

impl<K: Hash + Eq + Send + Sync + 'static> CacheKey for K {
    fn hash_into(&self, mut hasher: &mut dyn Hasher) {
        self.hash(&mut hasher);
    }

    fn equals(&self, other: &dyn Any) -> bool {
        other.downcast_ref() == Some(self)
    }
}

impl Hash for dyn CacheKey {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.hash_into(hasher);
    }
}

impl PartialEq for dyn CacheKey {
    fn eq(&self, other: &Self) -> bool {
        self.equals(other)
    }
}

impl Eq for dyn CacheKey {}

pub(super) struct BoxedKey(pub(super) Box<dyn CacheKey>);

impl Hash for BoxedKey {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (*self.0).hash_into(hasher);
    }
}

impl PartialEq for BoxedKey {
    fn eq(&self, other: &Self) -> bool {
        (*self.0).equals(&*other.0)
    }
}

impl Eq for BoxedKey {}

/// Lets a look-up borrow its key instead of boxing it.
impl Borrow<dyn CacheKey> for BoxedKey {
    fn borrow(&self) -> &dyn CacheKey {
        &*self.0
    }
}
