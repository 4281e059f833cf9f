-- The rules of 0.6.0 may have this setting, always after the registry's name. It had no effect, and is now unknown.
UPDATE cluster SET document = replace(document, ',"seeds_see_passwords":true', '');
